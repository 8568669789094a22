"""The cutover: verifies that etcd and RaftKV have the same data, then makes RaftKV writable."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import zip_longest
from typing import Final

from raftkv_core import commands
from raftkv_core.errors import RaftkvError
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration.connected_clients import Streams
from raftkv_transport_etcd.migration.cutover_decision import Activity, Verdict, decide_cut
from raftkv_transport_etcd.migration.etcd_client import ALL_KEYS, PATIENCE_S, CallFailed, Server
from raftkv_transport_etcd.migration.event_stream import Revisions
from raftkv_transport_etcd.migration.mirror import EtcdMirror
from raftkv_transport_etcd.migration.preflight import say
from raftkv_transport_etcd.migration.snapshot import moved_key
from raftkv_transport_etcd.migration.users import quoted

__all__ = ["compare", "cut_over", "find_renewals", "report_later_writes"]

SETTLE_S: Final = 3.0
"""How long in-flight writes and open streams may take to finish after etcd's clients are disconnected."""
_PAGE_BYTES: Final = 4 << 20
_FIRST_PAGE_KEYS: Final = 16
_PAGE_KEYS_MAX: Final = 2_000
_WRITES_SHOWN: Final = 20
_MEASUREMENTS_MAX: Final = 5
"""How often renewals are measured if elections in etcd keep spoiling the measurement."""
_REMEDY: Final = (
    "RaftKV stays read-only. Start over with a new cluster, and check etcd with `etcdctl endpoint hashkv`"
)


def compare(etcd: Server, raftkv: Server, mirror: EtcdMirror) -> None:
    """Compare all keys of etcd and RaftKV page by page, and raise RaftkvError at the first difference."""
    start = ALL_KEYS["key"]
    limit = _FIRST_PAGE_KEYS
    key_count = 0
    while True:
        page = _compare_page(etcd, raftkv, mirror, start, limit)
        key_count += len(page.kvs)
        if not page.more:
            say(f"compared {key_count:,} keys: both stores agree")
            return

        start = page.kvs[-1].key + b"\0"
        limit = _next_page_limit(limit, page.ByteSize())


def _compare_page(etcd: Server, raftkv: Server, mirror: EtcdMirror, start: bytes, limit: int) -> pb.RangeResponse:
    """Compare up to `limit` keys from `start` in both stores, and return etcd's page. Raises RaftkvError.

    `mirror` keeps copying etcd's changes meanwhile, so the page is read at the revision that it has reached.
    """
    while True:
        mirror.step(wait_s=0)
        revision = mirror.revision
        request = {**ALL_KEYS, "key": start, "limit": limit, "revision": revision}
        try:
            etcd_page = etcd.range(**request)
            raftkv_page = raftkv.range(**request)
        except CallFailed as error:
            if not error.is_compacted:
                raise
            # The revision is gone, so advance to a newer one and read the same page again.
            mirror.step(wait_s=0.1)
        else:
            _require_same_keys(etcd_page, raftkv_page, revision)
            return etcd_page


def _require_same_keys(etcd_page: pb.RangeResponse, raftkv_page: pb.RangeResponse, revision: int) -> None:
    for ours, theirs in zip_longest(map(moved_key, raftkv_page.kvs), map(moved_key, etcd_page.kvs)):
        if ours != theirs:
            key = min(each.key for each in (ours, theirs) if each)
            raise RaftkvError(f"etcd and RaftKV differ at {quoted(key)}, revision {revision}. {_REMEDY}")


def _next_page_limit(limit: int, page_bytes: int) -> int:
    """Double the keys per page, but aim for at most `_PAGE_BYTES` at the row size of the last page."""
    return max(1, min(2 * limit, _PAGE_KEYS_MAX, limit * _PAGE_BYTES // page_bytes))


def cut_over(
    etcd: Server,
    raftkv: Server,
    mirror: EtcdMirror,
    sync_users: Callable[[], None],
    quiet_s: float,
    *,
    ignores_streams: bool,
) -> None:
    """Copy the last changes and make RaftKV writable. Call this as soon as etcd's clients are disconnected.

    Raises RaftkvError, and RaftKV then stays read-only.
    """
    _drain(etcd, mirror, quiet_s, ignores_streams=ignores_streams)
    mirror.sync_leases(only_adds=True)
    sync_users()
    count_request = {**ALL_KEYS, "count_only": True, "revision": mirror.revision}
    etcd_count = etcd.range(**count_request).count
    raftkv_count = raftkv.range(**count_request).count
    if etcd_count != raftkv_count:
        raise RaftkvError(
            f"etcd has {etcd_count:,} keys at revision {mirror.revision}, and RaftKV {raftkv_count:,}. {_REMEDY}"
        )
    mirror.propose([commands.move_end(mirror.source, mirror.revision)])


def find_renewals(etcd: Server, wait_s: float) -> str:
    """Wait `wait_s`, and return the ids of leases granted or renewed meanwhile, as text. Raises RaftkvError.

    etcd reports TTLs in whole seconds, so a wait under one second finds none.
    """
    if wait_s < 1:
        time.sleep(wait_s)
        return ""

    for _attempt in range(_MEASUREMENTS_MAX):
        term = etcd.header().raft_term
        renewed = _measure_renewals(etcd, wait_s)
        if not renewed or etcd.header().raft_term == term:
            return ", ".join(renewed[:_WRITES_SHOWN])
        say("etcd has elected a leader, which renews all leases, so the leases are checked again")

    raise RaftkvError(
        "etcd keeps electing leaders, so it is unknown whether clients still renew leases there. Repeat this command "
        "once etcd is stable"
    )


def _measure_renewals(etcd: Server, wait_s: float) -> list[str]:
    """Wait `wait_s`, and return the ids of the leases that are new, or whose TTL has not fallen by that much."""
    before = etcd.read_leases(etcd.lease_ids())
    time.sleep(wait_s)
    # Without a renewal, a TTL has fallen by `wait_s`, less up to a second of rounding.
    return [
        f"{lease:x}"
        for lease, now in etcd.read_leases(etcd.lease_ids()).items()
        if lease not in before or max(1, before[lease].TTL + 1 - wait_s) <= now.TTL
    ]


def report_later_writes(etcd: Server, revision: int) -> None:
    """Raise RaftkvError if a client has written to etcd after `revision`."""
    writes = 0
    for number, key in _later_writes(etcd, revision):
        writes = writes + 1
        if writes <= _WRITES_SHOWN:
            say(f"only in etcd: revision {number} changes {quoted(key)}")

    if writes:
        raise RaftkvError(
            f"{writes:,} writes have reached etcd after the cutover at revision {revision}, and are not in RaftKV. "
            f"Cut that client off. To see them all, run `etcdctl watch '' --prefix --rev {revision + 1}` with etcd's "
            "address and login, not RaftKV's. If etcd has no login, unset ETCDCTL_USER. "
            "If `etcdctl make-mirror` is running, its copies are counted too"
        )

    say(f"no client has written to etcd after revision {revision}")


def _later_writes(etcd: Server, revision: int) -> Iterator[tuple[int, bytes]]:
    """Yield the revision and a key of each client write after `revision`.

    After a compaction, only the writes of existing keys are found.
    """
    try:
        yield from _client_writes(etcd, revision, etcd.header().revision)
    except CallFailed as error:
        if not error.is_compacted:
            raise
        say("etcd has compacted its history since the cutover, so only keys that still exist can be checked")
        changed = etcd.range(**ALL_KEYS, keys_only=True, min_mod_revision=revision + 1).kvs
        yield from ((each.mod_revision, each.key) for each in changed)


def _drain(etcd: Server, mirror: EtcdMirror, quiet_s: float, *, ignores_streams: bool) -> None:
    """Copy etcd's last changes until no client has used etcd for `quiet_s`. Raises RaftkvError if clients remain.

    The clients have just been cut off from etcd. Their requests get `SETTLE_S` to finish, and each round copies what
    they wrote meanwhile. Later revisions are not copied, because they only expire leases that the clients can no
    longer renew.
    """
    copy_until = etcd.header().revision
    settle_deadline = time.monotonic() + SETTLE_S
    streams = None if ignores_streams else Streams(etcd.members(), etcd.urls, etcd.credentials)
    while True:
        has_settled = time.monotonic() > settle_deadline
        mirror.catch_up(copy_until)
        # Our own watch would count as a client's stream.
        mirror.close()
        has_copied_writes = copy_until != 0
        # If no client wrote, a lease that is gone from etcd has expired only because of the cut, so RaftKV keeps it.
        mirror.sync_leases(only_adds=not has_copied_writes)
        activity = _observe_clients(etcd, mirror.revision, streams, quiet_s)
        verdict = decide_cut(activity, has_settled=has_settled)
        if verdict is Verdict.QUIET:
            break
        if verdict is not Verdict.SETTLING:
            raise _refuse_cut(verdict, activity)
        # This is 0 if the clients were active in this round without writing.
        copy_until = activity.last_write

    if streams:
        for warning in streams.warnings():
            say(warning)


def _observe_clients(etcd: Server, copied_revision: int, streams: Streams | None, quiet_s: float) -> Activity:
    renewed_leases = find_renewals(etcd, quiet_s)
    # Streams are checked before writes, because a client may write and then leave.
    open_streams = streams.find_open() if streams else ""
    writes = _client_writes(etcd, copied_revision, etcd.header().revision)
    last_write = max((revision for revision, _key in writes), default=0)
    return Activity(last_write, renewed_leases, open_streams)


def _refuse_cut(verdict: Verdict, activity: Activity) -> RaftkvError:
    """Return the error for a cutover that cannot finish, because clients still use etcd."""
    override = ""
    if verdict is Verdict.STILL_WRITTEN:
        activities = "write to"
    elif verdict is Verdict.STILL_RENEWED:
        activities = f"renew the leases {activity.renewed_leases} in"
    else:
        activities = f"have watches or keep-alives ({activity.open_streams}) in"
        override = ". If they are dead, as behind a firewall, or may stay at etcd, pass --ignore-streams"

    return RaftkvError(
        f"clients still {activities} etcd, so RaftKV stays read-only. To reopen etcd, undo your cut now: point the "
        "proxy at etcd again, which has all data. Then find the clients that keep their connections or go around "
        f"the proxy, like Patroni without use_proxies, and repeat this command{override}"
    )


def _client_writes(etcd: Server, after: int, until: int) -> Iterator[tuple[int, bytes]]:
    """Yield the number and first key of each of etcd's revisions after `after`, at least up to `until`.

    Revisions that only expire or revoke a lease are left out.
    """
    last_seen = after
    deadline = time.monotonic() + PATIENCE_S
    while last_seen < until:
        # If the watch breaks, a new one resumes after the last revision seen.
        with closing(Revisions(etcd, last_seen, with_previous=True)) as watch:
            while watch.is_open and last_seen < until:
                if time.monotonic() > deadline:
                    raise RaftkvError(
                        f"timed out waiting for revision {last_seen + 1} from etcd; check etcd's health"
                    )
                for revision, events in watch.take(0.1):
                    last_seen = revision
                    deadline = time.monotonic() + PATIENCE_S
                    if not _is_end_of_lease(etcd, events):
                        yield revision, events[0].kv.key


def _is_end_of_lease(etcd: Server, events: list[pb.Event]) -> bool:
    """Return whether a revision's events only delete the keys of one lease that no longer exists."""
    lease, *others = {each.prev_kv.lease if each.type == pb.Event.DELETE else 0 for each in events}
    return bool(lease) and not others and etcd.read_leases([lease])[lease].TTL <= 0
