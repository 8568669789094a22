"""Reports how much time the revision history covers, and which user filled it if that time is short.

The history records the writer of each change. So a sample of it covers the whole cluster, and survives restarts.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import Final

from raftkv_core.commands.row_encoding import CHANGE_DELETE, CHANGE_HEAD, change_key, decode_change
from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction, Storage
from raftkv_core.values import Finding
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage.meta import read_state
from raftkv_server.fsm.storage.reads import change_of

__all__ = ["HistoryWindowReport"]

WANTED_S: Final = 3_600
FULL_PART: Final = 0.9
"""The fraction of its limit from which the history counts as full.

A history that is less full is short because it is new or was compacted, and no rate limit would change that.
"""
SAMPLES: Final = 20
"""Number of revisions sampled. Each sample reads a record or two on the event loop."""
KEEP_S: Final = 5.0
CHANGE_BYTES: Final = 150
"""Upper bound on the history bytes per change, excluding the key and the replaced value."""

_GOLDEN: Final = 0.618033988749895
"""The golden ratio's multiples spread samples evenly, without aliasing with alternating writers."""


class HistoryWindowReport:
    def __init__(
        self,
        machine: StateMachine,
        storage: Storage,
        *,
        leads: Callable[[], bool],
        members: Callable[[], Sequence[str]],
        now_s: Callable[[], float],
    ) -> None:
        self._machine = machine
        self._storage = storage
        self._is_leader = leads
        self._members = members
        self._now_s = now_s
        self._writers: Counter[str] = Counter()
        self._sampled_s = 0.0

    def status(self) -> dict[str, int | None]:
        oldest_ms = self._machine.times.oldest_ms()
        return {"reach_s": None if oldest_ms is None else max(0, int(self._now_s() - oldest_ms / 1_000))}

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for `raftkv doctor` if the history of revisions is full, and covers less than an hour.

        All members retain the same revisions, so only the leader reports this.
        """
        machine = self._machine
        kept_revisions = machine.revision - machine.compacted
        if kept_revisions == 0 or not self._is_leader():
            return

        revisions_fullness = kept_revisions / max(1, machine.settings["history_revisions"])
        bytes_fullness = machine.history_bytes / max(1, machine.settings["history_bytes"])
        is_full = max(revisions_fullness, bytes_fullness) >= FULL_PART
        if not is_full:
            return
        reach_s = self.status()["reach_s"]
        if reach_s is None or reach_s >= WANTED_S:
            return

        is_limited_by_bytes = bytes_fullness > revisions_fullness
        samples_by_user = self._sample(by_bytes=is_limited_by_bytes)
        if samples_by_user:
            summary = _describe_top_writer(reach_s, samples_by_user, by_bytes=is_limited_by_bytes)
            yield self._advise(summary, samples_by_user)

    def _advise(self, summary: str, samples_by_user: Counter[str]) -> Finding:
        """Build the finding about a short history. It suggests rate limits for the top writer if those would help."""
        machine = self._machine
        revisions_max = machine.settings["history_revisions"]
        bytes_max = machine.settings["history_bytes"]
        remedy = (
            f"To keep an hour of history, all callers together may send {revisions_max / WANTED_S:,.1f} writes and "
            f"{bytes_max // WANTED_S:,} bytes a second, unless you raise history_revisions and history_bytes"
        )

        [(name, user_samples)] = samples_by_user.most_common(1)
        limits = _half_of_the_rates(revisions_max, bytes_max, nodes=max(1, len(self._members())))
        can_be_limited = any(user.name == name and not user.is_admin for user in machine.users.principals.values())
        wrote_half = 2 * user_samples >= samples_by_user.total()
        are_limits_above_zero = all(limits.values())
        if not (can_be_limited and wrote_half and are_limits_above_zero):
            return Finding("history", "note", summary, remedy, "raftkv top")

        current_limits = machine.users.limits.get(name, {})
        is_already_limited = all(current_limits.get(kind, inf) <= rate for kind, rate in limits.items())
        if is_already_limited:
            return Finding("history", "note", summary, f"The limits of {name} now allow an hour of history again")
        command = f"raftkv token limit {name} --writes {limits['writes']}/s --write-bytes {limits['write_bytes']}/s"
        return Finding("history", "warning", summary, f"{remedy}. These limits give {name} half of that", command)

    def _sample(self, *, by_bytes: bool) -> Counter[str]:
        now_s = self._now_s()
        if abs(now_s - self._sampled_s) >= KEEP_S or not self._writers:
            # Reading may fail while a snapshot replaces the store.
            with suppress(StorageError), self._storage.read() as txn:
                self._writers = _sample_writers(txn, by_bytes=by_bytes)
                self._sampled_s = now_s
        return self._writers


def _describe_top_writer(reach_s: int, samples_by_user: Counter[str], *, by_bytes: bool) -> str:
    """Say how far the history reaches back, and which user wrote most of it."""
    [(name, user_samples)] = samples_by_user.most_common(1)
    reach = f"{reach_s} s" if reach_s < 120 else f"{reach_s // 60} min"
    return (
        f"the history reaches back only {reach}: {name or 'callers without a user'} wrote about "
        f"{round(100 * user_samples / samples_by_user.total())} % of its {'bytes' if by_bytes else 'revisions'}"
    )


def _half_of_the_rates(revisions_max: int, bytes_max: int, nodes: int) -> dict[str, int]:
    """Return per-node rate limits to suggest for a user whose writes cause old revisions to be compacted too soon.

    The store retains at most `revisions_max` revisions and `bytes_max` bytes of history. At the returned `writes` and
    `write_bytes` per second, the user takes an hour to use half of that capacity, even when writing through all
    `nodes`.
    """
    seconds = 2 * WANTED_S * nodes
    writes = min(revisions_max, bytes_max // (2 * CHANGE_BYTES)) // seconds
    return {"writes": writes, "write_bytes": bytes_max // seconds - writes * CHANGE_BYTES}


def _sample_writers(txn: ReadTransaction, *, by_bytes: bool) -> Counter[str]:
    """Estimate which users wrote the retained history; return the number of sampled changes per user name.

    The `SAMPLES` samples are spread over the retained revisions, or with `by_bytes` over their bytes.
    """
    state = read_state(txn)
    kept = range(state.compacted + 1, state.revision + 1)
    if not kept:
        return Counter()

    def bytes_before(revision: int) -> int:
        rows = txn.scan_heads("changes", change_key(revision, 0), change_key(revision, 1), CHANGE_HEAD.size)
        return int(CHANGE_HEAD.unpack_from(next(rows)[1])[-1])

    first = bytes_before(kept[0])
    total_bytes = state.history_total - first
    fractions = [number * _GOLDEN % 1 for number in range(1, SAMPLES + 1)]
    if by_bytes:
        indexes = [bisect_right(kept, first + part * total_bytes, key=bytes_before) - 1 for part in fractions]
    else:
        indexes = [int(part * len(kept)) for part in fractions]

    return Counter(_writer_of(txn, kept[index]) for index in indexes)


def _writer_of(txn: ReadTransaction, revision: int) -> str:
    row = txn.get("changes", change_key(revision, 0))
    assert row is not None, "it is above the compacted revision"
    change = decode_change(row)
    record = None if change.op == CHANGE_DELETE else change_of(txn.get, revision, 0, change).record
    return change.writer if record is None else record.writer
