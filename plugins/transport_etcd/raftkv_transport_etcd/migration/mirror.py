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

__all__ = ["Follower", "download"]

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
        etcd.header()  # a linearizable read makes this member catch up
        with path.open("wb") as file:
            responses = etcd.stream("Maintenance/Snapshot", iter([pb.SnapshotRequest()]), pb.SnapshotResponse)
            file.writelines(each.blob for each in responses)

    with scratch_folder() as folder:
        etcd.repeat(lambda: save(Path(folder, "snapshot")))
        with open_snapshot(Path(folder, "snapshot")) as snapshot:
            yield snapshot


def _changed_key(event: pb.Event) -> MovedKey:
    return MovedKey(event.kv.key) if event.type == pb.Event.DELETE else moved_key(event.kv)


class Follower:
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
        self._silence_s = SILENCE_S
        self._known_leases: set[int] = set()
        self._heard_at = self._reported_at = time.monotonic()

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
        """Copy a snapshot with its history: load the keys at an earlier revision, then replay the later ones."""
        newest = snapshot.revision
        start = self._find_history_start(snapshot)
        if start < newest:
            try:
                snapshot.show_revision(start)
                self._copy_keys(snapshot)
                self.propose(self._replay_command(number, [*keys]) for number, keys in snapshot.changes(start))
            except RaftkvError as error:  # the check has only seen the newest keys
                self._raise_if_ended()
                why = f" ({error})" if isinstance(error, CallFailed) else ""
                say(f"the history since revision {start} cannot be migrated{why}; copying the newest keys")
                start = newest
                snapshot.show_revision(start)
                self._delete_outdated_keys(snapshot)
        if start == newest:
            self._copy_keys(snapshot)

        self.revision = newest
        self._known_leases.clear()  # an id may have been granted again
        say(f"copied revision {newest}; revisions before {start} count as compacted here")

    def step(self, wait_s: float, until: int | None = None) -> None:
        """Apply to RaftKV the next revisions from the watch on etcd, up to `until`; wait `wait_s` for some."""
        revisions = self._take(wait_s)
        if revisions and until is not None and revisions[-1][0] > until:
            revisions = [each for each in revisions if each[0] <= until]
            self.close()

        if revisions:
            try:
                self.propose(
                    self._replay_command(number, [*map(_changed_key, events)]) for number, events in revisions
                )
            except InvalidRequest:
                self._copy_again("a revision is too large to be replayed")
            except CallFailed as error:
                self._copy_again(f"a revision cannot be replayed ({error})")
            else:
                self.revision = revisions[-1][0]
                # A client may have granted the same id again, with another time to live.
                self._known_leases -= {each.kv.lease for _number, events in revisions for each in events}

        if time.monotonic() - self._reported_at >= REPORT_INTERVAL_S:
            self._raise_if_ended()
            self.sync_leases()
            self._report_lag(self.revision)

    def catch_up(self, revision: int) -> None:
        """Replay etcd's changes into RaftKV up to `revision`, or beyond if a new snapshot has to be copied."""
        while self.revision < revision:
            self.step(0.1, revision)

    def sync_leases(self, *, only_adds: bool = False) -> None:
        """Copy etcd's current leases to RaftKV. They must be polled, because they produce no watch events."""
        etcd_ids = self._etcd.lease_ids()
        raftkv_ids = self._raftkv.lease_ids()
        ttls_s = dict.fromkeys(() if only_adds else raftkv_ids - etcd_ids, 0)  # a TTL of 0 removes the lease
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
        begun = self._raftkv.call(MOVE, pb.MoveRequest(), pb.MoveResponse).revision  # a copy cannot go back
        start = max(snapshot.compacted, snapshot.revision - self._history, self.revision, begun)
        for number, keys in snapshot.changes(start) if self._history else ():
            try:
                commands.move_replay(self.source, number, [*islice(keys, COMMAND_KEYS_MAX + 1)])
            except InvalidRequest:
                start = number
        return min(start, snapshot.revision)

    def _delete_outdated_keys(self, snapshot: Snapshot) -> None:
        """Delete RaftKV's keys that differ from the snapshot, to free quota that the copy may need."""
        outdated = ((MovedKey(key.key), True) for key, is_here in self._differences(snapshot) if is_here)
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
        """Yield each key that differs between the snapshot and RaftKV, and whether it exists in RaftKV."""
        stored = self._stored_keys() if snapshot.revision > 1 else ()  # a read would have to write revision 1
        both = heapq.merge(
            ((key, False) for key in snapshot.keys()),  # noqa: SIM118 - not a dict
            ((key, True) for key in stored),
            key=lambda each: each[0].key,
        )
        for count, (name, found) in enumerate(groupby(both, lambda each: each[0].key)):
            sides = {is_here: key for key, is_here in found}
            wanted = sides.get(False, MovedKey(name))
            current = sides.get(True)
            obstacle = find_obstacle(wanted)
            if obstacle:
                raise RaftkvError(
                    f"the key {quoted(name)} cannot be migrated: {obstacle}. Delete it in etcd, and repeat this"
                )
            if current is None or current[2:] != wanted[2:]:  # lease, revisions and version; values were not read
                yield wanted, current is not None
            if time.monotonic() - self._reported_at >= REPORT_INTERVAL_S:
                self._report(f"copying: {count:,} keys so far")

    def _stored_keys(self) -> Iterator[MovedKey]:
        start = b"\0"
        while page := self._raftkv.range(key=start, range_end=b"\0", limit=_PAGE_KEYS, keys_only=True).kvs:
            yield from map(moved_key, page)
            start = page[-1].key + b"\0"

    def _take(self, wait_s: float) -> list[Revision]:
        """Return etcd's next revisions, waiting up to `wait_s`. A closed or silent watch is opened again."""
        if self._watch is None or not self._watch.is_open:
            self.close()
            try:
                self._watch = Revisions(self._etcd, self.revision)
                self._heard_at = time.monotonic()
            except CallFailed as error:
                if not error.is_compacted:
                    raise
                self._copy_again(f"etcd has compacted revision {self.revision}")
                return []

        revisions = self._watch.take(wait_s)
        if revisions:
            self._heard_at = time.monotonic()
            self._silence_s = SILENCE_S
        elif not self._watch.is_open:
            self._etcd.turn()
            time.sleep(wait_s)
        elif time.monotonic() - self._heard_at > self._silence_s:
            self._heard_at = time.monotonic()
            if self._etcd.header().revision > self.revision:  # the watch should have delivered something
                revisions = self._watch.take(SILENCE_S)
                if not revisions:
                    self._silence_s *= 2
                    self._etcd.turn()
                    self.close()

        return revisions

    def _replay_command(self, number: int, keys: list[MovedKey]) -> bytes:
        if time.monotonic() - self._reported_at >= 2 * REPORT_INTERVAL_S:
            self._report_lag(number)
        return commands.move_replay(self.source, number, keys)

    def _copy_again(self, why: str) -> None:
        self._raise_if_ended()
        say(f"{why}; copying a new snapshot")
        with download(self._etcd) as snapshot:
            self.copy(snapshot)
