"""The steps of `raftkv etcd move`: check, copy, replicate, and cut over."""

from __future__ import annotations

import math
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Final

import typer

from raftkv_core import commands
from raftkv_core.errors import ConfigError, RaftkvError
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration import MOVE
from raftkv_transport_etcd.migration.connected_clients import Streams
from raftkv_transport_etcd.migration.cutover import compare, cut_over, find_renewals, report_later_writes
from raftkv_transport_etcd.migration.etcd_client import ALL_KEYS, CallFailed, Server
from raftkv_transport_etcd.migration.mirror import Follower, download
from raftkv_transport_etcd.migration.preflight import (
    Findings,
    ask_write_checks,
    check_logins,
    check_quotas,
    check_snapshot,
    check_tls,
    say,
)
from raftkv_transport_etcd.migration.snapshot import Snapshot
from raftkv_transport_etcd.migration.unsupported_features import check_transactions, check_v2_keys
from raftkv_transport_etcd.migration.users import MovedUsers, plan_users
from raftkv_transport_etcd.plugin import EtcdSettings

__all__ = ["Move"]

_LAG_MAX_S: Final = 1.0


@dataclass
class Move:
    """One run of a live migration from etcd. The fields are the command-line options."""

    etcd: Server
    raftkv: Server
    only_checks: bool
    accept: bool
    with_subjects: bool
    history: int
    cut: str | None
    switch: str | None
    quiet_s: float
    linger_s: float
    ignores_streams: bool

    def run(self) -> None:
        """Run or resume the migration. Raises RaftkvError or OSError."""
        header = self.etcd.header()
        state = self._read_state()
        source = f"etcd {header.cluster_id:x}"
        if header.cluster_id == state.header.cluster_id:
            raise ConfigError("--from and --to lead to the same cluster; pass etcd's own members as --from")
        if state.source and state.source != source:
            raise ConfigError(f"RaftKV was copied from {state.source}, but --from is {source}; use a new cluster")

        if state.phase == "ended":
            say(f"the move has ended at revision {state.revision}, and RaftKV takes writes")
            if self.switch and not self.only_checks:  # the previous run may have died before --switch
                report_later_writes(self.etcd, state.revision)
                _run("--switch", self.switch)
            self._linger(state.revision)
            return

        is_ahead_of_etcd = state.header.revision > self.etcd.header().revision
        if is_ahead_of_etcd or (not state.source and self._has_keys(state)):
            raise ConfigError("RaftKV already has keys, or a higher revision than etcd; migrate to a new cluster")

        revision = state.header.revision if state.phase == "following" else 0
        follower = Follower(self.etcd, self.raftkv, source, revision, self.history)
        with closing(follower):
            with download(self.etcd) as snapshot:
                findings = self._check(snapshot, state)
                if self.only_checks:
                    return

                findings.confirm(accept=self.accept)
                if not follower.revision:
                    follower.copy(snapshot)

                self._send_users(follower, findings.users)
                sync_users = partial(
                    self._sync_users,
                    follower,
                    findings,
                    snapshot.has_auth,
                    snapshot.auth_revision,
                    with_roles=state.takes_roles,
                )

            self._follow(follower)
            began = time.monotonic()
            cut_over(self.etcd, self.raftkv, follower, sync_users, self.quiet_s, ignores_streams=self.ignores_streams)

        say(f"RaftKV takes writes since revision {follower.revision}, {time.monotonic() - began:.1f} s after the cut")
        if self.switch:
            _run("--switch", self.switch)
        else:
            say("Send the clients to RaftKV now.")
        self._linger(follower.revision)

    def _linger(self, revision: int) -> None:
        """Watch etcd for `linger_s` after the cutover. Raises RaftkvError if clients still write or renew leases."""
        renewed = find_renewals(self.etcd, self.linger_s)
        report_later_writes(self.etcd, revision)
        if renewed:
            raise RaftkvError(
                f"clients still renew the leases {renewed} in etcd. These expire in RaftKV, where their locks can "
                "then get second holders. Cut those clients off at once"
            )

    def _read_state(self) -> pb.MoveResponse:
        try:
            return self.raftkv.call(MOVE, pb.MoveRequest(), pb.MoveResponse)
        except CallFailed as error:
            if error.is_unknown_method:
                raise ConfigError("--to must be RaftKV's etcd API port, in release 0.1.6 or later") from None
            raise

    def _has_keys(self, state: pb.MoveResponse) -> bool:
        return bool(state.header.revision and self.raftkv.range(**ALL_KEYS, limit=1, keys_only=True).kvs)

    def _check(self, snapshot: Snapshot, state: pb.MoveResponse) -> Findings:
        """Check and print whether the snapshot can be migrated. Raises ConfigError if a part cannot."""
        findings = check_snapshot(
            snapshot,
            with_subjects=self.with_subjects,
            with_roles=state.takes_roles,
            value_bytes_max=state.value_bytes_max,
        )
        if state.phase != "following":
            findings.obstacles += check_quotas(snapshot, state.quotas)
            if state.has_write_checks:
                findings.obstacles += ask_write_checks(snapshot, self.raftkv)

        findings.differences += check_logins(self.raftkv, has_auth=snapshot.has_auth)
        findings.differences += check_tls(
            self.etcd, self.raftkv, has_auth=snapshot.has_auth, with_subjects=self.with_subjects
        )
        findings.differences += check_v2_keys(self.etcd.urls, self.etcd.credentials)
        operations_max = state.txn_operations_max or EtcdSettings().txn_operations_max
        findings.differences += check_transactions(snapshot, operations_max)

        taken = sorted({*state.own_names} & {each.name for each in findings.users.names})
        findings.obstacles += [f"the user {name}: RaftKV has a conflicting user; remove it there" for name in taken]
        taken = sorted({*state.own_roles} & {each.name for each in findings.users.roles})
        findings.obstacles += [f"the role {name}: RaftKV has a conflicting role; remove it there" for name in taken]
        if snapshot.has_auth and not state.takes_roles:
            say("roles will become user permissions. To keep them, upgrade RaftKV and run `raftkv finish-upgrade`")
        if not self.ignores_streams:
            self._announce_streams()

        findings.show()
        if findings.obstacles:
            raise ConfigError("some etcd data cannot be migrated, so nothing was changed. Remove it, and retry")
        if not findings.differences:
            say("everything can be migrated")
        return findings

    def _announce_streams(self) -> None:
        streams = Streams(self.etcd.members(), self.etcd.urls, self.etcd.credentials)
        say(
            "the cutover will fail if etcd then still has watches or keep-alives (seen now: "
            f"{streams.find_open() or 'none'}). A proxy does not cut off clients that discover etcd's members, "
            "like Patroni without use_proxies. Clients that only poll are not detected"
        )
        for line in streams.warnings():
            say(line)

    def _send_users(self, follower: Follower, users: MovedUsers) -> None:
        if users.names:
            follower.propose([commands.move_names(follower.source, users.names, int(time.time()), users.roles)])

    def _sync_users(
        self, follower: Follower, accepted: Findings, had_auth: bool, auth_revision: int, *, with_roles: bool
    ) -> None:
        """Copy users and roles again if they changed in etcd since the check.

        This downloads a snapshot, the only source of password hashes. A permission that would have to be widened
        without the operator's consent is omitted.
        """
        try:
            now = self.etcd.call("Auth/AuthStatus", pb.AuthStatusRequest(), pb.AuthStatusResponse)
            has_changed = (now.enabled, now.authRevision) != (had_auth, auth_revision) and (now.enabled or had_auth)
        except CallFailed as error:
            if not error.is_unknown_method:
                raise
            # etcd 3.4 lacks that call. Clients wait meanwhile, so a needless download would lengthen their pause.
            has_changed = had_auth and self.etcd.metric("etcd_debugging_auth_revision") != auth_revision

        def is_accepted(difference: str) -> bool:
            if difference not in accepted.differences:
                say(f"changed in etcd since the check; no wider permission is granted: {difference}")
            return difference in accepted.differences

        if has_changed:
            with download(self.etcd) as snapshot:
                if snapshot.has_auth != had_auth:
                    raise RaftkvError(
                        "etcd's auth was enabled or disabled during the migration, so RaftKV stays read-only. Point "
                        "the proxy at etcd again, and repeat this command"
                    )
                users = plan_users(snapshot, is_accepted, with_subjects=self.with_subjects, with_roles=with_roles)
            self._send_users(follower, users)

    def _follow(self, follower: Follower) -> None:
        """Verify the copied data, and keep replicating etcd until its clients are disconnected for the cutover.

        The command given with `--cut`, or the operator, disconnects them.
        """
        follower.catch_up(self.etcd.header().revision)
        compare(self.etcd, self.raftkv, follower)
        follower.sync_leases()
        took_s = math.inf
        while took_s > _LAG_MAX_S:  # any remaining lag would add to the downtime
            began = time.monotonic()
            follower.catch_up(self.etcd.header().revision)
            took_s = time.monotonic() - began

        say(f"following at revision {follower.revision}; clients can read from RaftKV, but not write")
        is_cut: Future[None] = Future()
        if self.cut:
            _in_background(partial(_run, "--cut", self.cut), is_cut)
        elif sys.stdin.isatty():
            _in_background(_ask_for_cut, is_cut)
        else:
            say("to cut over, run this command on a terminal, or with --cut")

        while not is_cut.done():
            follower.step(0.02)
        is_cut.result()


def _ask_for_cut() -> None:
    typer.echo("Cut all clients off from etcd, open connections too. Then type `cut` at once, before leases expire.")
    while (line := sys.stdin.readline()).strip() != "cut":
        if not line:
            raise RaftkvError("standard input was closed; RaftKV stays read-only. Repeat this command to continue")


def _run(option: str, command: str) -> None:
    status = subprocess.run(command, shell=True, check=False).returncode  # noqa: S602 - operator's command
    if status:
        state = "RaftKV stays read-only" if option == "--cut" else "RaftKV takes writes, so send the clients there"
        raise RaftkvError(f"the command given as {option} exited with status {status}; {state}")


def _in_background(action: Callable[[], None], done: Future[None]) -> None:
    """Run `action` on a daemon thread, and pass its completion or exception to `done`."""

    def run() -> None:
        try:
            action()
        except Exception as error:  # noqa: BLE001 - the main thread raises it
            done.set_exception(error)
        else:
            done.set_result(None)

    threading.Thread(target=run, daemon=True).start()
