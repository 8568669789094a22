"""The store API for plugins: key-value access, cluster management, and monitoring."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from raftkv_core.interfaces.consensus import Level, Member, MemberStatus, Snapshot
from raftkv_core.values import (
    ChangesPage,
    Finding,
    History,
    Lease,
    Outcome,
    Quota,
    Record,
)

__all__ = ["ClusterStore", "DataStore", "Range", "ReadInfo", "ReportingStore", "Usage"]

Usage = tuple[list[tuple[bytes, int, int]], bytes | None]
"""A page of (prefix, key count, bytes) totals, and the key after which the next page begins, or None."""


class ReadInfo(NamedTuple):
    """Metadata of a read: the consistency level used, and the revision and log index that it saw."""

    level: Level
    revision: int
    """The store's revision in the snapshot that served the read."""
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed
    """The last applied log index in that snapshot."""


class Range(NamedTuple):
    """A page of a range. `more`: there are rows beyond the page. `count`: number of rows in the whole range; None
    unless requested."""

    rows: list[tuple[bytes, Record]]
    more: bool
    count: int | None  # type: ignore[assignment]  # hides tuple.count
    info: ReadInfo


class DataStore(Protocol):
    """Reads, watches and writes keys: the part of `Store` that most plugins need.

    Times are in seconds. Every method may raise `Unavailable`; reads at an old revision may raise `Compacted`.
    `stale` reads use local data only. `min_revision` makes any read wait until that revision is visible on this node.
    `max_lag_s` applies to stale reads: they see every write that was acknowledged at least that long ago, or raise
    Unavailable. A node that cannot guarantee that by itself queries the leader.
    """

    async def get(
        self,
        key: bytes,
        *,
        level: Level = "linearizable",
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag_s: float | None = None,
        timeout_s: float | None = None,
    ) -> tuple[Record | None, ReadInfo]: ...

    async def get_many(
        self, keys: Sequence[bytes], *, level: Level = "linearizable", timeout_s: float | None = None
    ) -> tuple[list[Record | None], ReadInfo]:
        """Return the newest record of each key, all from one revision; None for a key that does not exist.

        A linearizable call without keys waits for a storage commit. Stale reads then also see the commands that make
        no revision, such as a compaction or a new lease.
        """

    async def range(
        self,
        start: bytes,
        end: bytes | None,
        *,
        level: Level = "linearizable",
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag_s: float | None = None,
        limit: int = 100,
        keys_only: bool = False,
        count: bool = False,
        reverse: bool = False,
        bytes_max: int | None = None,
        columns: bool = False,
        timeout_s: float | None = None,
    ) -> Range:
        """Return rows with start <= key < end. `start` b"" means the first key; `end` None means no upper bound.

        The page ends after `limit` rows, or with the row at which its keys and values reach `bytes_max` bytes.
        With `columns`, its rows may be the quicker `paging.Columns`, which are read-only. If `keys_only` is
        set too, they may lack attributes.
        """

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> Outcome:
        """Propose an encoded command (`raftkv_core.commands`) and wait for its outcome.

        Returns the state machine's result, which may be a rejection. Raises NotApplied (or its subclasses Overloaded,
        NoSpace and Unavailable), InvalidRequest or OutcomeUnknown.
        """

    async def query(self, command: bytes, *, timeout_s: float | None = None) -> Outcome:
        """Execute a read-only transaction as a linearizable read at a single revision.

        The outcome is the one that `propose` would give, but no log entry is written and no idempotency key is used
        up. Raises InvalidRequest for any other command; `raftkv_server.fsm.keys.read_only_txn.only_reads` tells them
        apart.
        """

    def watch(
        self,
        after: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        is_patient: bool = True,
        heartbeat_s: float = 15.0,
        is_early: bool = False,
    ) -> AsyncIterator[ChangesPage]:
        """Watch a key range, yielding batches of changes after revision `after`.

        Raises Compacted if it may have missed a compacted change.

        A page may have no changes in the range; its revision is still the point to resume from. At least one page
        arrives every `heartbeat_s`. If the node process is down, a watch with `is_patient` waits and continues;
        otherwise it raises Unavailable, so that the client can use another node.

        Stale reads and `changes` on this node see every change that a watch has delivered. `is_early` is ignored.
        """

    async def changes(
        self,
        after: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int = 1_000,
        from_compacted: bool = False,
        is_early: bool = False,
    ) -> ChangesPage:
        """Return events with revision > `after` in the key range, straight from storage.

        A page is limited in more ways than `limit`, and may be empty although more changes follow. To continue, pass
        the page's revision as `after`. Storage first catches up with what watches have delivered; `is_early` skips
        that wait, for a caller that continues with a watch.

        Raises Compacted if `after` is below the compacted revision. With `from_compacted` set, `after` may be the
        compacted revision minus 1: the page then has the changes of the compacted revision without their previous
        records, and without puts that the same revision replaced. If this node lacks those changes, as after it
        installed a snapshot, the error's `compacted` is that revision.
        """

    async def history(
        self, key: bytes, *, before: int | None = None, limit: int = 100, timeout_s: float | None = None
    ) -> History:
        """Return the retained versions of a key with a revision below `before`, as a linearizable read.

        A page of large values has fewer than `limit`.
        """

    async def revision_at(self, time_ms: int, *, strict: bool = False, timeout_s: float | None = None) -> int:
        """Return the revision that the store had at a time (milliseconds since 1970), to about a second.

        A time in the future gives the newest revision. Raises Compacted if the history does not reach back so far,
        and Refused (`no_times`) if the store's data format version is below 5. If a wrong clock has made the time
        ambiguous, the result is the most plausible revision; with `strict`, Refused (`ambiguous_time`) is raised.
        """

    async def lease(
        self, lease: int, *, level: Level = "linearizable", timeout_s: float | None = None, owner: str | None = None
    ) -> tuple[Lease | None, ReadInfo]:
        """Return a lease with its keys, or None if it does not exist or does not belong to the given `owner`."""

    async def leases(
        self,
        first: int = 1,
        *,
        limit: int = 100,
        level: Level = "linearizable",
        timeout_s: float | None = None,
        owner: str | None = None,
    ) -> tuple[list[Lease], ReadInfo]:
        """Return leases in order of their ids, starting at `first`, without their keys.

        With `owner`, return only those that this user owns.
        """

    async def quotas(self, *, level: Level = "linearizable", timeout_s: float | None = None) -> list[Quota]:
        """Return the quotas, in the order of their prefixes."""

    async def usage(self, prefix: bytes, *, after: bytes | None = None, timeout_s: float | None = None) -> Usage:
        """Return one page of key counts and sizes under `prefix`, grouped by the next path segment, like `du`.

        Keys with no further `/` count under `prefix` itself.
        """


class ClusterStore(Protocol):
    """Cluster status, membership and maintenance. Every method may raise `Unavailable`."""

    async def status(self) -> dict[str, Any]:
        """Return the node's status, as in `/v1/status`."""

    async def statuses(self) -> dict[str, dict[str, Any]]:
        """Return `status()` of this node, then of each member that responds within two seconds, by node id.

        The other members' statuses are empty if the consensus engine cannot fetch them. Needs no quorum.
        """

    async def scrub(self) -> None:
        """Start a data integrity scan on every reachable member. Their statuses show it until it finishes."""

    async def members(self) -> Sequence[MemberStatus]:
        """Return the members as seen by the leader, or by this node if it cannot reach one."""

    async def add_member(self, member: Member, *, timeout_s: float | None = None) -> None:
        """Add a member.

        Any node accepts membership changes and leadership transfers, and forwards them to the leader.

        Returns when the new member has caught up and has its role, which takes as long as copying the store. Adding
        an existing member with a different role switches it between voter and non-voter (`Member.is_observer`).
        Raises InvalidRequest (`member_exists`, `membership_unsupported`, …), Refused (`sealed`), Unavailable (nothing
        was changed) or OutcomeUnknown (check the members).
        """

    async def remove_member(self, node_id: str, *, timeout_s: float | None = None) -> None:
        """Remove a member.

        A leader transfers leadership first. Also raises InvalidRequest (`no_such_member`, `last_member`).
        """

    async def transfer_leadership(self, node_id: str | None, *, timeout_s: float | None = None) -> None:
        """Transfer leadership to `node_id`; None chooses the most up-to-date member.

        Returns when the old leader has stepped down.
        """

    async def backup(self) -> Snapshot:
        """Begin a snapshot of all data that this node has applied, as `raftkv restore` reads it. Always close it."""


class ReportingStore(Protocol):
    """Lets a plugin publish metrics, problems and audit events. Every method may raise `Unavailable`."""

    async def tell_figures(self, transport: str, figures: Mapping[str, float]) -> None:
        """Publish a transport's metrics, summed over its processes, by name. `/v1/status` and `/metrics` show them
        until the next call. Names that end in `_total` are counters."""

    async def tell_findings(self, source: str, findings: Sequence[Finding]) -> None:
        """Publish problems that need an operator's attention, for `raftkv doctor` and its alert.

        The findings replace those that `source`, such as the plugin's name, published before. A node that restarts
        forgets them, so repeat the call.
        """

    async def audit(self, event: Mapping[str, Any]) -> None:
        """Append an event to this node's audit log, if it has one. Values are text, integers or None."""
