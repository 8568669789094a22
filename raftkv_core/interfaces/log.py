"""The node's write-ahead log, for consensus engines; `ConsensusContext.open_log` returns one.

    log.set_state(term=1, vote="node1")
    log.append([Entry(1, 1, EntryKind.COMMAND, data)])
    log.barrier(send_what_promised_it)       # called once both are durable

Call all methods on the node's event loop. Only `close`, and `read` of entries that are no longer in memory, wait for
the disk. Changes are visible at once (`last`, `term`, `read`) and become durable later, in the order of the calls. A
crash keeps everything that was reported as synced and possibly some later changes, but never leaves a gap. If the
disk fails, the node stops, and the log reports nothing more as synced.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from raftkv_core.values import Entry, Position

__all__ = ["Log"]


class Log(Protocol):
    """A node's Raft log (contiguous entries after `base`, with non-decreasing terms), current term and vote."""

    on_synced: Callable[[int], None]
    """Set this to a function; the log calls it on the loop with the new `synced_index` after every sync, even one
    without new entries."""

    @property
    def history_id(self) -> bytes:
        """The 16-byte cluster-wide id of this Raft log (the epoch), set by the node.

        It is b"" until the first command is applied or a snapshot is installed.
        """

    @property
    def base(self) -> Position:
        """The position before the first kept entry; (0, 0) in a new log."""

    @property
    def first_index(self) -> int:
        """Index of the first retained entry: `base.index + 1`, even if the log is empty."""

    @property
    def last(self) -> Position:
        """Position of the newest entry; `base` if there is none."""

    @property
    def last_index(self) -> int:
        """Index of the newest entry, the same as `last.index`."""

    @property
    def synced_index(self) -> int:
        """Index of the last entry that is synced to disk. Decreases if synced entries are truncated."""

    @property
    def term(self) -> int:
        """The current Raft term, as last stored with `set_state`; 0 in a new log."""

    @property
    def vote(self) -> str | None:
        """The id of the node that this node voted for in the current term (`set_state`); None if it has not voted."""

    @property
    def waiting_s(self) -> float:
        """Seconds for which the current sync has been running, 0.0 if there is none.

        A leader may step down if a sync takes too long.
        """

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry or of `base`; None for any other index."""

    def read(self, index: int, bytes_max: int) -> list[Entry]:
        """Return entries from `index` on, in order: at most `bytes_max` bytes of data, but at least one entry.

        Returns [] if `index` is above the last entry. Raises LookupError for a trimmed entry (at or below `base`) and
        LogDamaged for an unreadable one.
        """

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries after the last one. Raises ValueError, and adds none, if they do not continue the log."""

    def set_state(self, term: int, vote: str | None) -> None:
        """Set the term and this node's vote in it. Raises ValueError if the term decreases.

        Send no message that relies on the new term or vote before `barrier` reports that they are durable.
        """

    def truncate(self, index: int) -> None:
        """Remove the entries at `index` and above, if any. Raises ValueError if `index` has been trimmed."""

    def index_behind(self, size_bytes: int) -> int:
        """Return the highest index that can be trimmed while `size_bytes` of log remain; 0 if the log is shorter."""

    def trim(self, index: int) -> None:
        """Allow the log to remove entries at or below `index`. It does so later, by whole segments; `base` never
        passes `index`, and some entries may reappear after a crash."""

    def reset(self, base: Position) -> None:
        """Discard all entries and restart after `base`, which the state machine has stored durably.

        Term and vote stay.

        A later `barrier` reports when this is durable. A crash before that leaves the old log unchanged, never a
        mixture.
        """

    def barrier(self, callback: Callable[[], None]) -> None:
        """Call `callback` on the loop once all changes so far are durable, at once if they already are. Never called
        after a failure."""

    async def wait_flushed(self) -> None:
        """Wait until all changes so far are durable. Raises DataDirectoryError if the log fails or is closed
        first."""

    def figures(self) -> dict[str, int | float]:
        """Return the log's metrics, for `ConsensusStatus.figures`."""

    def close(self, timeout_s: float = 10.0) -> None:
        """Write all changes and close the log, blocking for at most `timeout_s`. No callback runs afterwards."""
