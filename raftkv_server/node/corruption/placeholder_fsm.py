"""The placeholder state machine used during a repair, with which the engine keeps voting and retains its log."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, NoReturn

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.consensus import Entry, Machine, Position, Role, SurvivingLog
from raftkv_core.limits import ENTRY_BYTES_MAX

__all__ = ["PlaceholderMachine"]

_NO_STORE: Final = "this node has no store until it is repaired"


class PlaceholderMachine:
    """A `Machine` that applies nothing, used while the store is being repaired.

    It starts at the log's base, and `applied` only tracks the commit index. `durable` stays behind, so that no entry
    is trimmed.
    """

    room = ENTRY_BYTES_MAX

    def __init__(
        self, empty: Machine, log: SurvivingLog, install: Callable[[AsyncIterator[bytes]], Awaitable[Position]]
    ) -> None:
        """Create the placeholder, positioned just before the first entry of `log`.

        `install` fills `empty`, the real state machine, from a snapshot.
        """
        assert log.base is not None
        self._empty = empty
        self._install = install
        self._last = log.last
        self.applied = self.durable = log.base
        self.fatal = empty.fatal

    def continues(self, label: Position) -> bool:
        """Return whether the log can be replayed on top of a snapshot at the position `label`.

        Without a leader this node knows of no committed entries, but a log has all entries of its last term.
        """
        is_in_last_term = label.term == self._last.term and label.index <= self._last.index
        return label.index >= self.durable.index and (label.index <= self.applied.index or is_in_last_term)

    @property
    def cluster_id(self) -> bytes:
        return self._empty.cluster_id

    @property
    def history_id(self) -> bytes:
        return self._empty.history_id

    @property
    def engine_state(self) -> bytes:
        return self._empty.engine_state

    def apply(self, prev_index: int, entries: Sequence[Entry]) -> None:  # noqa: ARG002
        if entries:
            self.advance(entries[-1].index, entries[-1].term)

    def advance(self, index: int, term: int) -> None:
        self.applied = max(self.applied, Position(index, term))

    async def restore(self, chunks: AsyncIterator[bytes]) -> Position:
        """Repair the store by installing the leader's snapshot, and return the snapshot's log position.

        This member is so far behind that its log could not be replayed on top of any other snapshot.
        """
        self.durable = await self._install(chunks)
        self.advance(*self.durable)
        return self.durable

    async def make_durable(self, index: int) -> None:
        if index > self.durable.index:
            raise StorageError(_NO_STORE)

    async def snapshot(self) -> NoReturn:
        raise StorageError(_NO_STORE)

    def on_role(self, role: Role, term: int, leader: str | None) -> None:  # noqa: ARG002
        """Report the role without a leader. Nothing is applied here, so watchers must switch to another node."""
        self._empty.on_role("follower" if role == "leader" else role, term, None)

    async def wait_for_room(self) -> None:
        """Return at once: nothing is applied, so there is no backpressure."""

    def set_engine_state(self, state: bytes, at: Position) -> None:
        """Do nothing: the repair snapshot contains the engine's state."""

    def on_alone(self, alone: bool) -> None:
        """Do nothing: this node serves no reads."""
