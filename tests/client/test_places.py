"""Waiters get places in order, and no place is lost."""

from __future__ import annotations

import asyncio

from raftkv_client.places import Places

LONG_S = 1e6


def test_places_are_given_in_turn() -> None:
    """Waiters that gave up or timed out are skipped."""

    async def main() -> None:
        places = Places(2)
        taken: list[int] = []

        async def take(number: int, timeout: float = LONG_S) -> bool:
            is_taken = await places.take(timeout)
            taken.extend([number] if is_taken else [])
            return is_taken

        waiting = [asyncio.ensure_future(take(number)) for number in range(5)]
        await asyncio.sleep(0)
        assert not await take(5, timeout=0)
        assert taken == [0, 1]
        waiting[2].cancel()
        for _time in range(2):
            places.give_back()
        await asyncio.wait(waiting)
        assert taken == [0, 1, 3, 4]

    asyncio.run(main())


def test_a_place_outlives_who_was_to_have_it() -> None:
    """If a task is cancelled just when it gets a place, the next waiter gets it."""

    async def main() -> None:
        places = Places(1)
        assert await places.take(LONG_S)
        waiting = asyncio.ensure_future(places.take(LONG_S))
        await asyncio.sleep(0)
        places.give_back()
        waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled()
        assert await places.take(0)

    asyncio.run(main())
