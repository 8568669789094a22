"""Pre-migration checks: finds what cannot be migrated, and asks the operator to accept differences."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import typer

from raftkv_client.cli.plugins import printable
from raftkv_core.commands import MovedKey
from raftkv_core.errors import ConfigError
from raftkv_core.limits import LARGE_VALUE_BYTES_MAX, LONG_KEY_BYTES_MAX
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration import MOVE
from raftkv_transport_etcd.migration.batching import copy_commands
from raftkv_transport_etcd.migration.etcd_client import CallFailed, Server
from raftkv_transport_etcd.migration.snapshot import Snapshot
from raftkv_transport_etcd.migration.tls_checks import (
    Port,
    check_subjects,
    compare_ports,
    own_hosts,
    read_port,
    takes_subjects,
)
from raftkv_transport_etcd.migration.users import MovedUsers, plan_users, quoted

__all__ = [
    "Findings",
    "ask_write_checks",
    "check_logins",
    "check_quotas",
    "check_snapshot",
    "check_tls",
    "find_obstacle",
    "say",
]

_KEYS_SHOWN: Final = 100


def say(line: str) -> None:
    typer.echo(printable(line))


def find_obstacle(key: MovedKey, value_bytes_max: int = LARGE_VALUE_BYTES_MAX) -> str:
    """Return why a key cannot be stored in RaftKV; "" if it can."""
    if len(key.key) > LONG_KEY_BYTES_MAX:
        return f"it has {len(key.key):,} bytes, and the limit is {LONG_KEY_BYTES_MAX:,}"
    if len(key.value or b"") > value_bytes_max:
        option = " (limits.value_bytes)" if value_bytes_max < LARGE_VALUE_BYTES_MAX else ""
        return f"its value has {len(key.value or b''):,} bytes, and the limit is {value_bytes_max:,}{option}"
    return "its lease has a negative id" if key.lease < 0 else ""


@dataclass
class Findings:
    users: MovedUsers = field(default_factory=MovedUsers)
    obstacles: list[str] = field(default_factory=list)
    """Messages about what cannot be migrated, such as oversized keys."""
    differences: list[str] = field(default_factory=list)
    """Differences that the operator may accept: wider permissions, omitted data, or requests that would fail."""

    def show(self) -> None:
        for line in self.obstacles:
            say(f"cannot be migrated: {line}")
        for line in self.differences:
            say(f"differs: {line}")

    def confirm(self, *, accept: bool, remedy: str = "Pass --accept to continue anyway") -> None:
        """Have the operator confirm the incompatibilities found before a migration.

        Raises ConfigError if declined.
        """
        if not (self.obstacles or self.differences) or accept:
            return
        if not (sys.stdin.isatty() and typer.confirm("Accept these differences?", err=True)):
            raise ConfigError(f"the etcd incompatibilities were not accepted, so nothing was changed. {remedy}")


def check_snapshot(
    snapshot: Snapshot, *, with_subjects: bool, with_roles: bool = True, value_bytes_max: int = LARGE_VALUE_BYTES_MAX
) -> Findings:
    """Scan the snapshot, print a summary, and return its users and migration problems."""
    findings = Findings()
    count = 0
    size_bytes = 0

    def note(difference: str) -> bool:
        if difference not in findings.differences:
            findings.differences.append(difference)
        return True

    def obstacles() -> Iterator[str]:
        nonlocal count, size_bytes
        for key in snapshot.keys():  # noqa: SIM118 - not a dict
            count += 1
            size_bytes += len(key.key) + len(key.value or b"")
            why = find_obstacle(key, value_bytes_max)
            if why:
                yield f"the key {quoted(key.key)}: {why}"

    found = obstacles()
    findings.obstacles = [*islice(found, _KEYS_SHOWN)]
    more = sum(1 for _ in found)
    if more:
        findings.obstacles.append(f"{more:,} more keys")

    findings.users = plan_users(snapshot, note, with_subjects=with_subjects, with_roles=with_roles)
    leases = [each.ID for each in snapshot.leases()]
    negative = sum(each <= 0 for each in leases)
    if negative:
        note(f"{negative:,} leases have negative ids, and are left out")

    about = f"{count:,} keys, {size_bytes / 1e6:,.1f} MB, {len(leases):,} leases, {len(findings.users.names):,} users"
    say(f"etcd at revision {snapshot.revision}: {about}")
    return findings


def check_quotas(snapshot: Snapshot, quotas: Sequence[pb.MoveResponse.Quota]) -> Iterator[str]:
    """Yield a message for each RaftKV quota that the snapshot's keys would exceed."""
    lengths = {len(each.prefix) for each in quotas}
    used = {each.prefix: Counter[str]() for each in quotas}
    for key in snapshot.keys() if quotas else ():
        for prefix in {key.key[:length] for length in lengths} & used.keys():
            used[prefix].update(keys=1, bytes=len(key.key) + len(key.value or b""))

    for quota in quotas:
        for unit, amount in used[quota.prefix].items():
            field = f"{unit}_max"
            limit = getattr(quota, field)
            if quota.HasField(field) and amount > limit:
                yield f"{amount:,} {unit} below {quoted(quota.prefix)}: their quota is {limit:,} (raftkv quota set)"


def ask_write_checks(snapshot: Snapshot, raftkv: Server) -> Iterator[str]:
    """Dry-run the keys against RaftKV's write-check plugins, and yield the first rejection of each batch."""
    keys = ((key, False) for key in snapshot.keys() if not find_obstacle(key))  # noqa: SIM118 - not a dict
    for command in copy_commands("check", snapshot.revision + 1, keys, []):
        try:
            raftkv.call(MOVE, pb.MoveRequest(commands=[command], is_preview=True), pb.MoveResponse)
        except CallFailed as error:
            yield str(error)


def check_logins(raftkv: Server, *, has_auth: bool) -> Iterator[str]:
    """Yield a message unless etcd and all RaftKV ports agree on requiring authentication. Raises CallFailed."""
    asks_here = raftkv.call("Auth/AuthStatus", pb.AuthStatusRequest(), pb.AuthStatusResponse).enabled
    if has_auth and asks_here:
        _warn_of_silent_members(raftkv)
        yield from _check_other_ports(raftkv)
    elif has_auth:
        yield 'etcd requires a login, and RaftKV admits everybody; set access = "names"'
    elif asks_here:
        yield "RaftKV requires a login, but etcd does not; clients need a user and a token"


def _warn_of_silent_members(raftkv: Server) -> None:
    for member in raftkv.call(MOVE, pb.MoveRequest(asks_members=True), pb.MoveResponse).silent_members:
        say(f"warning: RaftKV's member {member} does not answer, and may not require a login; check its `access`")


def _check_other_ports(raftkv: Server) -> Iterator[str]:
    """Yield a message if any RaftKV port accepts unauthenticated clients.

    This calls AuthEnable, which changes nothing in RaftKV. That RPC checks the ports of the reachable members first,
    and then the user `root`.
    """
    try:
        raftkv.call("Auth/AuthEnable", pb.AuthEmptyRequest(), pb.AuthChangeResponse)
    except CallFailed as error:
        if error.raftkv_code == "open_listener":
            yield f"etcd requires a login, unlike {error}"
        elif error.is_unknown_method:
            say("warning: RaftKV 0.1.6 cannot tell whether all its ports require a login; check each node's `access`")
        elif error.raftkv_code != "root_no_admin":
            raise


def check_tls(etcd: Server, raftkv: Server, *, has_auth: bool, with_subjects: bool) -> list[str]:
    """Return the TLS differences between etcd and RaftKV. An unreachable member only causes a warning."""

    def read_ports(server: Server) -> Iterator[Port]:
        for url in server.urls:
            try:
                yield read_port(url, server.credentials, etcd.credentials)
            except OSError as error:
                say(f"warning: cannot check the certificate of {url.geturl()}: {error}")

    etcd_ports = [*read_ports(etcd)]
    raftkv_ports = [*read_ports(raftkv)]
    if not (etcd_ports and raftkv_ports):
        return ["the certificates cannot be compared; try one of etcd's clients on RaftKV before the cutover"]

    hosts = own_hosts(etcd.members(), etcd.urls)
    lines = [
        line
        for etcd_port in etcd_ports
        for raftkv_port in raftkv_ports
        for line in compare_ports(etcd_port, raftkv_port, hosts)
    ]
    if has_auth:
        are_users = takes_subjects(etcd) if any(etcd_port.needs_certificate for etcd_port in etcd_ports) else False
        lines += check_subjects(are_users=are_users, with_subjects=with_subjects)
    return [*dict.fromkeys(lines)]
