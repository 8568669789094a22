"""Builds the commands that nodes propose by themselves."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftkv_core import limits
from raftkv_core.commands.builders.administration import settings_dict
from raftkv_core.commands.builders.encoding import encode_operation
from raftkv_core.commands.opcodes import NO_BASE, Base
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.typed import cluster, users
from raftkv_core.commands.typed.leases import Expire, ExpirePart
from raftkv_core.errors import InvalidRequest

__all__ = [
    "advertise",
    "check",
    "expire",
    "expire_part",
    "genesis",
    "names_seen",
    "quota_count",
    "raise_limits",
    "report",
    "seal",
    "tick",
    "time",
]


def genesis(
    cluster_id: bytes,
    history_id: bytes,
    values: Mapping[str, int],
    *,
    base_revision: int = 0,
    base: Base = NO_BASE,
) -> bytes:
    """Build the first command of a new Raft log. `history_id` identifies that log, which is also called an epoch.

    Ids have 16 bytes, and `values` contains every setting.

    Revisions begin at `base_revision`, which must not be below the revision of the existing data. `base` describes
    that data.
    """
    if type(base) is not Base:
        raise InvalidRequest(f"the bootstrap argument `base` must be a Base, not {safe_repr(base)}", code="bad_base")
    return encode_operation(
        cluster.Genesis(cluster_id, history_id, limits.FORMAT, settings_dict(values), base_revision, base)
    )


def tick(term: int, interval_ms: int) -> bytes:
    """Build a command that advances the replicated clock by `interval_ms`, the time that the proposer waited.

    The command takes effect only if `term` is the term of its log entry.
    """
    return encode_operation(cluster.Tick(term, interval_ms))


def time(after: int, revision: int, time_ms: int) -> bytes:
    """Build a command that timestamps the revisions in (`after`, `revision`] as written just before `time_ms`."""
    return encode_operation(cluster.Time(after, revision, time_ms))


def expire(lease: int, expiry_ms: int) -> bytes:
    """Build a command that removes an expired lease, unless the lease was renewed after `expiry_ms` was read."""
    return encode_operation(Expire(lease, expiry_ms))


def expire_part(lease: int, expiry_ms: int, keys_max: int) -> bytes:
    """Build a command that removes an expired lease, like `expire`, but deletes at most `keys_max` of its keys.

    Later expiry commands delete the rest.
    """
    return encode_operation(ExpirePart(lease, expiry_ms, keys_max))


def report(node_id: str, formats: Sequence[int], *, low_space: bool, gone: bool = False) -> bytes:
    """Build a command that records which entry formats a member can read, and whether it is low on disk space.

    The leader reports on behalf of unreachable members. `gone` removes a report; the leader proposes that for former
    members.
    """
    return encode_operation(cluster.Report(node_id, formats, low_space, gone))


def advertise(node_id: str, transport: str, urls: Sequence[str]) -> bytes:
    """Build a command that publishes a member's client URLs for one transport. An empty list withdraws them."""
    return encode_operation(cluster.Advertise(node_id, transport, urls))


def check(node_id: str, index: int, digests: tuple[int, int]) -> bytes:
    """Build a consistency check with a member's state hashes (`digest`, `digest_local`) as of log entry `index`."""
    return encode_operation(cluster.DigestReport(node_id, index, digests))


def names_seen(node_id: str, number: int) -> bytes:
    """Build a member's acknowledgement that all its worker processes enforce version `number` of the user list."""
    return encode_operation(users.NamesSeen(node_id, number))


def quota_count(prefix: bytes) -> bytes:
    """Build a command that adds the next batch of existing keys to the usage of a newly created quota."""
    return encode_operation(cluster.QuotaCount(prefix))


def raise_limits(sizes: int) -> bytes:
    """Build a command that raises the store's size limits. `sizes` is a bit mask: 1 for keys, 2 for values."""
    return encode_operation(cluster.RaiseLimits(sizes))


def seal(history_id: bytes) -> bytes:
    """Build a command that seals the Raft log, so that all later commands are rejected.

    `history_id` is a new 16-byte id for the epoch (the next log) that `raftkv migrate` starts afterwards.
    """
    return encode_operation(cluster.Seal(history_id))
