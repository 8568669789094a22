"""Waiters get places in order, and no place is lost."""

from __future__ import annotations

import asyncio

from raftkv_client.connections.semaphore import FifoSemaphore

LONG_S = 1e6


def test_slots_are_granted_in_fifo_order() -> None:
    """Waiters that gave up or timed out are skipped."""

    async def main() -> None:
        semaphore = FifoSemaphore(2)
        taken: list[int] = []

        async def acquire(number: int, timeout: float = LONG_S) -> bool:
            is_taken = await semaphore.acquire(timeout)
            taken.extend([number] if is_taken else [])
            return is_taken

        waiting = [asyncio.ensure_future(acquire(number)) for number in range(5)]
        await asyncio.sleep(0)
        assert not await acquire(5, timeout=0)
        assert taken == [0, 1]
        waiting[2].cancel()
        for _time in range(2):
            semaphore.release()
        await asyncio.wait(waiting)
        assert taken == [0, 1, 3, 4]

    asyncio.run(main())


def test_slot_of_a_cancelled_waiter_passes_to_the_next() -> None:
    """If a task is cancelled just when it gets a place, the next waiter gets it."""

    async def main() -> None:
        semaphore = FifoSemaphore(1)
        assert await semaphore.acquire(LONG_S)
        waiting = asyncio.ensure_future(semaphore.acquire(LONG_S))
        await asyncio.sleep(0)
        semaphore.release()
        waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled()
        assert await semaphore.acquire(0)

    asyncio.run(main())
