"""Read barriers: wait until a read gives the requested consistency.

A round asks the engine for a read index and then waits until storage shows it. Concurrent readers share a round, but
only one that starts after they arrive: an older read index could miss a write that was acknowledged in between.
Rounds run one after another, so that many readers share each. Only if all rounds are slow, as between distant
members, do they overlap.

    index = await barrier.reach("linearizable", timeout_s)
    ... begin a read transaction: it sees `index` ...
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from raftkv_core.errors import InvalidRequest, RequestError, StorageError, Unavailable, node_stopping
from raftkv_core.interfaces.consensus import Level

__all__ = ["GRACE_S", "ReadBarrier"]

OVERLAP_MAX: Final = 4
"""Rounds of one level that may run at once."""
DISTANT_S: Final = 0.001
"""Rounds overlap only if the quickest recent round took at least this long."""
RECENT_ROUNDS: Final = 32
TIMEOUT_S_MIN: Final = 0.001
GRACE_S: Final = 0.25
"""How long the engine may overrun a deadline. Its own error is more precise than ours."""

ReadIndex = Callable[[Level, float], Awaitable[int]]


class _Round:
    """One ReadIndex request, shared by several reads. `deadline` is the latest deadline of those reads."""

    __slots__ = ("deadline", "future")

    def __init__(self, loop: asyncio.AbstractEventLoop, deadline: float) -> None:
        self.future: asyncio.Future[int] = loop.create_future()
        self.deadline = deadline


class ReadBarrier:
    """Makes reads wait until this node is up to date, with one ReadIndex request for concurrent reads.

    Only reads of the same consistency level share a request.
    """

    def __init__(self, read_index: ReadIndex, visible: Callable[[int], Awaitable[None]]) -> None:
        """Create a read barrier from its two steps.

        `read_index` gets a read index from the consensus engine, and `visible` waits until that index is readable.
        """
        self._loop = asyncio.get_running_loop()
        self._read_index = read_index
        self._visible = visible
        self._next_rounds: dict[Level, _Round] = {}
        self._running_counts: Counter[Level] = Counter()
        self._recent_durations_s = deque([0.0], maxlen=RECENT_ROUNDS)
        """How long the newest linearizable rounds took."""
        self._tasks: Final[set[asyncio.Task[None]]] = set()
        self._running: Final[dict[Any, tuple[Level, _Round]]] = {}
        """The round for which each task awaits the engine."""
        self._rounds = 0
        self._readers = 0

    def metrics(self) -> dict[str, int | float]:
        """Return the numbers of barrier requests and ReadIndex rounds since startup."""
        return {"barriers": self._readers, "barrier_rounds": self._rounds}

    def reach(self, level: Level, timeout_s: float) -> asyncio.Future[int]:
        """Return the index that a read must see, once it is visible in storage. Raises Unavailable.

        Cancelling the wait does not affect other readers. The caller enforces its own timeout.
        """
        return asyncio.shield(self.join(level, timeout_s))

    def join(self, level: Level, timeout_s: float) -> asyncio.Future[int]:
        """Return a future of the log index that a read must see, which completes once that index is readable.

        Unlike with `reach`, the future is shared with other readers, so the caller must not cancel it.
        """
        if level == "stale":
            raise InvalidRequest("internal error: a read index was requested for a stale read", code="bad_level")
        self._readers += 1
        deadline = self._loop.time() + timeout_s
        next_round = self._next_rounds.get(level)
        if next_round is None:
            next_round = self._next_rounds[level] = _Round(self._loop, deadline)
            running_rounds = self._running_counts[level]
            # Start the round now if none is running, or if rounds are slow. Otherwise a running one starts it.
            if not running_rounds or (running_rounds < OVERLAP_MAX and min(self._recent_durations_s) >= DISTANT_S):
                self._running_counts[level] += 1
                self._spawn(self._run_rounds(level))
        else:
            next_round.deadline = max(next_round.deadline, deadline)

        return next_round.future

    def cancel_overdue(self) -> None:
        """Abandon each round whose `read_index` has ignored its timeout, as it would block all later rounds.

        Call this periodically. A timer for each round would slow down every read.
        """
        for task, (level, round_) in self._running.items():
            if round_.deadline + GRACE_S < self._loop.time() and not round_.future.done():
                _fail(round_, Unavailable("the consensus engine did not confirm the read in time; retry"))
                task.cancel()
                # A new task serves the readers that have arrived since.
                self._running_counts[level] += 1
                self._spawn(self._run_rounds(level))

    async def close(self) -> None:
        """Cancel all ReadIndex rounds; their readers get Unavailable."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for left in self._next_rounds.values():
            _fail(left, node_stopping())
        self._next_rounds.clear()

    async def _run_rounds(self, level: Level) -> None:
        """Request one Raft read index after another, for as long as readers of this consistency level are waiting.

        A round is one such request. It serves all readers that arrived before it began.
        """
        task = asyncio.current_task(self._loop)
        try:
            while level in self._next_rounds:
                round_ = self._next_rounds.pop(level)
                self._rounds += 1
                self._running[task] = level, round_
                started_at = self._loop.time()

                try:
                    index = await self._read_index(level, max(TIMEOUT_S_MIN, round_.deadline - started_at))
                except RequestError as error:
                    _fail(round_, error)
                except asyncio.CancelledError:
                    _fail(round_, node_stopping())
                    raise
                except Exception as error:  # noqa: BLE001 - a bug in the engine fails the read, not the node
                    _fail(round_, Unavailable(f"the consensus engine failed in read_index: {error!r}"))
                else:
                    if level == "linearizable":
                        # Unlike lease reads, these rounds show the latency to the other members.
                        self._recent_durations_s.append(self._loop.time() - started_at)
                    self._finish_when_visible(round_, index)
        finally:
            self._running_counts[level] -= 1
            self._running.pop(task, None)

    def _finish_when_visible(self, round_: _Round, index: int) -> None:
        """Complete a round as soon as its read index is readable."""
        visible = self._visible(index)
        if isinstance(visible, asyncio.Future) and visible.done() and visible.exception() is None:
            _finish(round_, index)
        else:
            # A separate task waits for the storage commit, so that the next round can begin.
            self._spawn(self._wait_visible(round_, index, visible))

    async def _wait_visible(self, round_: _Round, index: int, visible: Awaitable[None]) -> None:
        """Complete a round when `visible` reports that `index` is readable; fail it at its deadline."""
        try:
            await asyncio.wait_for(visible, max(TIMEOUT_S_MIN, round_.deadline - self._loop.time()))
        except asyncio.TimeoutError:
            _fail(round_, Unavailable(f"storage did not reach log index {index} in time; retry later"))
        except StorageError as error:
            _fail(round_, Unavailable(str(error)))
        except asyncio.CancelledError:
            _fail(round_, node_stopping())
            raise
        else:
            _finish(round_, index)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _finish(round_: _Round, index: int) -> None:
    if not round_.future.done():
        round_.future.set_result(index)


def _fail(round_: _Round, error: RequestError) -> None:
    if not round_.future.done():
        round_.future.set_exception(error)
        # Retrieving the exception keeps asyncio from logging it if the reader is gone.
        round_.future.exception()
