"""Replicates etcd into RaftKV with the same revisions: copies a snapshot, then replays each revision."""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import groupby, islice
from pathlib import Path
from typing import Final

from raftkv_core import commands
from raftkv_core.commands import MovedKey
from raftkv_core.errors import InvalidRequest, RaftkvError
from raftkv_core.limits import COMMAND_KEYS_MAX, ENTRY_COMMANDS_MAX
from raftkv_server.backups import scratch_folder
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration import MOVE
from raftkv_transport_etcd.migration.batching import copy_commands, lease_commands
from raftkv_transport_etcd.migration.etcd_client import CallFailed, Server
from raftkv_transport_etcd.migration.event_stream import Revision, Revisions
from raftkv_transport_etcd.migration.preflight import find_obstacle, say
from raftkv_transport_etcd.migration.snapshot import Snapshot, moved_key, open_snapshot
from raftkv_transport_etcd.migration.users import quoted

__all__ = ["EtcdMirror", "download"]

REPORT_INTERVAL_S: Final = 5.0
SILENCE_S: Final = 3.0
"""A watch that is silent this long although etcd is ahead is reopened on the next member.

The timeout doubles on each consecutive retry, because etcd may need the time to read a backlog.
"""
_REQUEST_BYTES: Final = 1 << 20
_PAGE_KEYS: Final = 5_000


@contextmanager
def download(etcd: Server) -> Iterator[Snapshot]:
    """Download a snapshot with all acknowledged writes to a temporary directory, and yield it."""

    def save(path: Path) -> None:
        # This linearizable read makes the member catch up, so that its snapshot is current.
        etcd.header()
        with path.open("wb") as file:
            responses = etcd.stream("Maintenance/Snapshot", iter([pb.SnapshotRequest()]), pb.SnapshotResponse)
            file.writelines(each.blob for each in responses)

    with scratch_folder() as folder:
        etcd.repeat(lambda: save(Path(folder, "snapshot")))
        with open_snapshot(Path(folder, "snapshot")) as snapshot:
            yield snapshot


def _changed_key(event: pb.Event) -> MovedKey:
    return MovedKey(event.kv.key) if event.type == pb.Event.DELETE else moved_key(event.kv)


def _metadata_of(key: MovedKey) -> tuple[int, ...]:
    """Return a key's lease, revisions and version. They identify its value, which therefore need not be read."""
    return key[2:]


class EtcdMirror:
    """Replicates etcd's keys and leases into RaftKV. All steps are safe to rerun, and raise RaftkvError."""

    def __init__(self, etcd: Server, raftkv: Server, source: str, revision: int, history: int) -> None:
        """Resume after `revision`, the last one fully replicated; 0 if a snapshot must be copied first.

        A copy includes up to `history` earlier revisions.
        """
        self._history = history
        self._etcd = etcd
        self._raftkv = raftkv
        self.source = source
        self.revision = revision
        self._watch: Revisions | None = None
        self._silence_timeout_s = SILENCE_S
        self._known_leases: set[int] = set()
        self._last_event_at = self._reported_at = time.monotonic()

    def close(self) -> None:
        if self._watch is not None:
            self._watch.close()

    def propose(self, sent: Iterable[bytes]) -> None:
        """Send commands to RaftKV in order, in batches that each fit one request."""
        batch: list[bytes] = []
        size_bytes = 0
        for command in sent:
            if len(batch) == ENTRY_COMMANDS_MAX or (batch and size_bytes + len(command) > _REQUEST_BYTES):
                self._send(batch)
                batch = []
                size_bytes = 0
            batch.append(command)
            size_bytes += len(command)

        if batch:
            self._send(batch)

    def copy(self, snapshot: Snapshot) -> None:
        """Copy an etcd snapshot into RaftKV: with its recent history if possible, or else only its newest keys."""
        newest = snapshot.revision
        history_start = self._find_history_start(snapshot)
        if history_start < newest:
            try:
                self._copy_with_history(snapshot, history_start)
            except RaftkvError as error:
                # The check before the migration saw only the newest keys, so older versions may still be refused.
                # That is no reason to give up, unless another run of the command has finished the migration.
                self._raise_if_ended()
                why = f" ({error})" if isinstance(error, CallFailed) else ""
                say(f"the history since revision {history_start} cannot be migrated{why}; copying the newest keys")
                history_start = newest
                snapshot.show_revision(newest)
                self._delete_outdated_keys(snapshot)
        if history_start == newest:
            self._copy_keys(snapshot)

        self.revision = newest
        # Make the next sync read all leases again, as etcd may have reused a lease's id with another TTL.
        self._known_leases.clear()
        say(f"copied revision {newest}; revisions before {history_start} count as compacted here")

    def _copy_with_history(self, snapshot: Snapshot, start: int) -> None:
        """Copy the keys as of the revision `start`, and then replay the snapshot's later revisions."""
        snapshot.show_revision(start)
        self._copy_keys(snapshot)
        self.propose(self._replay_command(number, [*keys]) for number, keys in snapshot.changes(start))

    def step(self, wait_s: float, until: int | None = None) -> None:
        """Replay etcd's next revisions into RaftKV, none beyond `until`. Waits up to `wait_s` for them."""
        revisions = self._receive_revisions(wait_s)
        if revisions and until is not None:
            last_number, _events = revisions[-1]
            if last_number > until:
                revisions = [(number, events) for number, events in revisions if number <= until]
                # The watch has passed the dropped revisions. A new one will deliver them again.
                self.close()
        if revisions:
            self._replay(revisions)

        is_report_due = time.monotonic() - self._reported_at >= REPORT_INTERVAL_S
        if is_report_due:
            # Leases, and the end of the migration, produce no events. They are polled as often as progress is shown.
            self._raise_if_ended()
            self.sync_leases()
            self._report_lag(self.revision)

    def _replay(self, revisions: list[Revision]) -> None:
        """Apply etcd's revisions to RaftKV. If one cannot be applied, copy a new snapshot instead."""
        try:
            self.propose(self._replay_command(number, [*map(_changed_key, events)]) for number, events in revisions)
        except InvalidRequest:
            self._copy_new_snapshot("a revision is too large to be replayed")
        except CallFailed as error:
            self._copy_new_snapshot(f"a revision cannot be replayed ({error})")
        else:
            self.revision = revisions[-1][0]
            # A client may have granted the same id again, with another time to live.
            self._known_leases -= {each.kv.lease for _number, events in revisions for each in events}

    def catch_up(self, revision: int) -> None:
        """Replay etcd's changes into RaftKV up to `revision`, or beyond if a new snapshot has to be copied."""
        while self.revision < revision:
            self.step(0.1, revision)

    def sync_leases(self, *, only_adds: bool = False) -> None:
        """Copy etcd's current leases to RaftKV. They must be polled, because they produce no watch events."""
        etcd_ids = self._etcd.lease_ids()
        raftkv_ids = self._raftkv.lease_ids()
        # A TTL of 0 removes a lease from RaftKV.
        ttls_s = dict.fromkeys(() if only_adds else raftkv_ids - etcd_ids, 0)
        new = self._etcd.read_leases(etcd_ids - (raftkv_ids & self._known_leases))
        ttls_s |= {lease: answer.grantedTTL for lease, answer in new.items()}
        self.propose(lease_commands(self.source, ttls_s.items()))
        self._known_leases = etcd_ids

    def _send(self, batch: list[bytes]) -> None:
        self._raftkv.call(MOVE, pb.MoveRequest(commands=batch), pb.MoveResponse)

    def _raise_if_ended(self) -> None:
        if self._raftkv.call(MOVE, pb.MoveRequest(), pb.MoveResponse).phase == "ended":
            raise RaftkvError("another `raftkv etcd move` has finished the migration; RaftKV now accepts writes")

    def _report(self, line: str) -> None:
        say(line)
        self._reported_at = time.monotonic()

    def _report_lag(self, revision: int) -> None:
        self._report(f"at revision {revision}, {self._etcd.header().revision - revision:,} behind etcd")

    def _find_history_start(self, snapshot: Snapshot) -> int:
        """Return the revision at which the copied history starts.

        History cannot have gaps, so it starts no earlier than the last revision that is too large to replay.
        """
        # A copy cannot start below the revision of an earlier attempt.
        begun = self._raftkv.call(MOVE, pb.MoveRequest(), pb.MoveResponse).revision
        start = max(snapshot.compacted, snapshot.revision - self._history, self.revision, begun)
        for number, keys in snapshot.changes(start) if self._history else ():
            try:
                commands.move_replay(self.source, number, [*islice(keys, COMMAND_KEYS_MAX + 1)])
            except InvalidRequest:
                start = number
        return min(start, snapshot.revision)

    def _delete_outdated_keys(self, snapshot: Snapshot) -> None:
        """Delete RaftKV's keys that differ from the snapshot, to free quota that the copy may need."""
        outdated = ((MovedKey(key.key), True) for key, is_in_raftkv in self._differences(snapshot) if is_in_raftkv)
        self.propose(copy_commands(self.source, snapshot.revision, outdated, []))

    def _copy_keys(self, snapshot: Snapshot) -> None:
        """Make RaftKV's keys match the snapshot, sending only those that differ."""
        self.close()
        self.propose([commands.move_copy(self.source, snapshot.revision, [], is_last=False)])
        newest: list[MovedKey] = []
        self.propose(copy_commands(self.source, snapshot.revision, self._differences(snapshot), newest))
        try:
            last = commands.move_copy(self.source, snapshot.revision, newest, is_last=True)
        except InvalidRequest:
            raise RaftkvError(
                f"etcd's newest revision puts {len(newest):,} keys, too many for the last step of the copy. Put any "
                "key in etcd, and repeat this command"
            ) from None

        self.propose([last])

    def _differences(self, snapshot: Snapshot) -> Iterator[tuple[MovedKey, bool]]:
        """Yield each key that differs between etcd's snapshot and RaftKV, and whether it exists in RaftKV.

        A key that only RaftKV has is yielded without a value, which deletes it.
        """
        for count, (name, in_etcd, in_raftkv) in enumerate(self._pair_keys(snapshot)):
            wanted = in_etcd or MovedKey(name)
            obstacle = find_obstacle(wanted)
            if obstacle:
                raise RaftkvError(
                    f"the key {quoted(name)} cannot be migrated: {obstacle}. Delete it in etcd, and repeat this"
                )
            if in_raftkv is None or _metadata_of(in_raftkv) != _metadata_of(wanted):
                yield wanted, in_raftkv is not None
            if time.monotonic() - self._reported_at >= REPORT_INTERVAL_S:
                self._report(f"copying: {count:,} keys so far")

    def _pair_keys(self, snapshot: Snapshot) -> Iterator[tuple[bytes, MovedKey | None, MovedKey | None]]:
        """Yield each key in order, with its version in the snapshot and in RaftKV, or None where it is missing."""
        # At revision 1, etcd has never had a key, and a read would make an empty RaftKV write that revision.
        stored = self._stored_keys() if snapshot.revision > 1 else ()
        tagged = heapq.merge(
            ((key, "etcd") for key in snapshot.keys()),  # noqa: SIM118 - not a dict
            ((key, "RaftKV") for key in stored),
            key=lambda each: each[0].key,
        )
        for name, versions in groupby(tagged, lambda each: each[0].key):
            by_store = {store: key for key, store in versions}
            yield name, by_store.get("etcd"), by_store.get("RaftKV")

    def _stored_keys(self) -> Iterator[MovedKey]:
        start = b"\0"
        while page := self._raftkv.range(key=start, range_end=b"\0", limit=_PAGE_KEYS, keys_only=True).kvs:
            yield from map(moved_key, page)
            start = page[-1].key + b"\0"

    def _receive_revisions(self, wait_s: float) -> list[Revision]:
        """Return the next revisions from the watch on etcd, waiting up to `wait_s`. Reopens a closed watch."""
        if self._watch is None or not self._watch.is_open:
            self.close()
            try:
                self._watch = Revisions(self._etcd, self.revision)
                self._last_event_at = time.monotonic()
            except CallFailed as error:
                if not error.is_compacted:
                    raise
                self._copy_new_snapshot(f"etcd has compacted revision {self.revision}")
                return []

        revisions = self._watch.take(wait_s)
        if revisions:
            self._last_event_at = time.monotonic()
            self._silence_timeout_s = SILENCE_S
        elif not self._watch.is_open:
            # The watch has broken. The next call opens one on another member.
            self._etcd.fail_over()
            time.sleep(wait_s)
        elif time.monotonic() - self._last_event_at > self._silence_timeout_s:
            revisions = self._check_silent_watch(self._watch)
        return revisions

    def _check_silent_watch(self, watch: Revisions) -> list[Revision]:
        """Return revisions that arrive late, or close the watch if it delivers nothing although etcd is ahead."""
        self._last_event_at = time.monotonic()
        is_etcd_ahead = self._etcd.header().revision > self.revision
        if not is_etcd_ahead:
            return []
        revisions = watch.take(SILENCE_S)
        if not revisions:
            self._silence_timeout_s *= 2
            self._etcd.fail_over()
            self.close()
        return revisions

    def _replay_command(self, number: int, keys: list[MovedKey]) -> bytes:
        if time.monotonic() - self._reported_at >= 2 * REPORT_INTERVAL_S:
            self._report_lag(number)
        return commands.move_replay(self.source, number, keys)

    def _copy_new_snapshot(self, why: str) -> None:
        self._raise_if_ended()
        say(f"{why}; copying a new snapshot")
        with download(self._etcd) as snapshot:
            self.copy(snapshot)
