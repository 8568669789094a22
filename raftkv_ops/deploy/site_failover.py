"""Disaster failover: turns one zone's nodes into a new cluster after the voters elsewhere are lost.

A normal deployment completes the failover.

The node with the newest log is recovered. The zone's other hosts get new nodes, so their old data is preserved. Every
step can be retried, because the chosen node is recorded on a majority of the zone's hosts before the choice takes
effect.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any, Final

from msgspec.structs import replace

from raftkv_core.errors import ConfigError, RaftkvError
from raftkv_ops.deploy.host import Host
from raftkv_ops.deploy.machines import inspect_host, make_hosts, retire
from raftkv_ops.deploy.rollout import CommandFailed, run_in_parallel, say, wait_until
from raftkv_ops.deploy.site_failover_source import (
    Choice,
    Progress,
    Records,
    StoppedNode,
    Verdict,
    choose_data,
    find_progress,
    find_suspects,
)
from raftkv_ops.deploy.ssh import Ssh
from raftkv_ops.init.action_helpers import save
from raftkv_ops.init.ca_loading import check_authority, trusted_authority
from raftkv_ops.init.certificates import Authority
from raftkv_ops.init.cluster_directory import Cluster, Files
from raftkv_ops.init.existing_cluster import make_node, zone_of
from raftkv_ops.init.machine_files import Machines
from raftkv_ops.init.staged_files import Draft
from raftkv_server.cli.terminal import confirm_by_name

__all__ = ["take_over"]

_RECORDS: Final = "/var/lib/raftkv-take-overs"
_WARNING: Final = """Later writes are lost. So are later locks, whose holders may still act, and later
removals of tokens: remove those again.
Nothing can stop a site that is only cut off. Make sure that it is down, or that no client reaches it."""


def take_over(cluster: Cluster, zone: str, user: str | None, *, dry_run: bool, yes: bool) -> None:
    """Fail over to a standby `zone` after the voters elsewhere are lost. Raises RaftkvError.

    The zone's node with the newest data becomes the only voter of a new cluster, and the cluster's folder is
    rewritten so that the next deployment adds the zone's other hosts. An interrupted run can be repeated.
    """
    draft = Draft(cluster)
    Machines(cluster).update(draft)
    hosts, login = make_hosts(draft, user)
    zone_hosts = _select_zone(draft, hosts, zone)

    with ExitStack() as connections:
        for host in hosts:
            connections.enter_context(closing(host.ssh))
        # The time is taken first, because dead hosts delay the inspection long after live hosts have responded.
        inspected_at = time.time()
        run_in_parallel(lambda host: _lock_and_inspect(draft, host), hosts)
        reached = _require_most_hosts(cluster, zone, zone_hosts)

        # Each attempt records on the hosts which node it has chosen, so that a later one can finish its work.
        records = _read_records(cluster, zone_hosts, reached)
        progress, choice = _find_earlier_attempt(cluster, records, reached, is_only_zone=zone_hosts == hosts)
        if choice:
            say(f"{zone} has begun to take over with the data of {choice.node_id}; this finishes it")
        else:
            _refuse_live_cluster(cluster, hosts, reached)
            _show_plan(zone, hosts, zone_hosts, inspected_at)
        say(_WARNING)

        is_folder_rewritten = progress is Progress.FOLDER_REWRITTEN
        # The new nodes need certificates, so a missing CA must be noticed before anything is changed.
        authority = None if is_folder_rewritten else _load_authority(cluster)
        if dry_run:
            return
        confirm_by_name(cluster.choices.name, yes=yes)
        if choice is None:
            choice = _make_choice(cluster, hosts, reached, records)

        run_in_parallel(lambda host: _record_choice(cluster, host, choice), reached)
        if authority:
            # An earlier attempt has not rewritten the folder yet.
            _rewrite_folder(cluster, authority, zone, zone_hosts, choice.node_id)
        _recover(cluster, _host_of(choice, reached), choice.epoch, is_repeat=is_folder_rewritten)

    _retire_reachable(cluster, [host for host in hosts if host not in zone_hosts], login)


def _select_zone(draft: Draft, hosts: Sequence[Host], zone: str) -> list[Host]:
    """Return the hosts of a zone. Raises ConfigError if it has none."""
    zone_hosts = [host for host in hosts if zone_of(draft, host.id) == zone]
    if not (zone and zone_hosts):
        zones = sorted({zone_of(draft, host.id) for host in hosts} - {""})
        raise ConfigError(f"no node has node.zone = {zone!r}; the zones are: {', '.join(zones) or 'none'}")
    return zone_hosts


def _require_most_hosts(cluster: Cluster, zone: str, zone_hosts: Sequence[Host]) -> list[Host]:
    """Return the zone's hosts that were reached. Raises ConfigError unless they are a majority."""
    reached = [host for host in zone_hosts if not host.obstacle]
    if 2 * len(reached) <= len(zone_hosts):
        lost = "; ".join(f"{host.id}: {host.obstacle}" for host in zone_hosts if host.obstacle)
        raise ConfigError(
            f"nothing was changed: --take-over must reach most hosts of zone {zone}. Forget those that are lost "
            f"for good with `raftkv init {cluster.argument('')} --remove HOST`. {lost}"
        )
    return reached


def _find_earlier_attempt(
    cluster: Cluster, records: Records, reached: Sequence[Host], *, is_only_zone: bool
) -> tuple[Progress, Choice | None]:
    """Return how far an earlier failover got, and which node it chose. `is_only_zone`: the folder has no other."""
    has_only_voters_of_zone = is_only_zone and cluster.choices.observers == []
    return find_progress(
        records,
        kept_nodes={*cluster.current} if has_only_voters_of_zone else set(),
        epochs_with_leader={host.status["history_id"] for host in reached if host.status.get("leader")},
        recovered=_find_recovered(cluster, reached),
    )


def _load_authority(cluster: Cluster) -> Authority:
    authority = trusted_authority(cluster, None, None)
    check_authority(cluster, authority)
    return authority


def _make_choice(cluster: Cluster, hosts: Sequence[Host], reached: Sequence[Host], records: Records) -> Choice:
    """Check once more that the old cluster is down, then stop the zone's nodes, and choose the one to recover."""
    # The confirmation may have taken long.
    run_in_parallel(Host.refresh_status, [host for host in hosts if not host.obstacle])
    _refuse_live_cluster(cluster, hosts, reached)
    choice = _stop_and_choose(cluster, reached, records)
    # If the chosen node is unreachable, this raises before anything is recorded.
    _host_of(choice, reached)
    return choice


def _retire_reachable(cluster: Cluster, hosts: Sequence[Host], login: str) -> None:
    for host in hosts:
        if not host.obstacle:
            retire(cluster, host.id, Ssh(host.place, login))


def _lock_and_inspect(draft: Draft, host: Host) -> None:
    try:
        with host.ssh.limiting_time():
            host.ssh.lock()
            inspect_host(draft, host)
    except CommandFailed as error:
        host.obstacle = f"it cannot be reached or read as root ({error})"


def _read_records(cluster: Cluster, zone_hosts: Sequence[Host], reached: Sequence[Host]) -> Records:
    choices = run_in_parallel(lambda host: _read_choice(cluster, host), reached)
    return Records([*filter(None, choices)], hosts=len(zone_hosts), hosts_away=len(zone_hosts) - len(reached))


def _find_recovered(cluster: Cluster, hosts: Sequence[Host]) -> list[Choice]:
    """Return the nodes that an earlier failover has already recovered, which now run as a cluster of one.

    Nodes that the cluster folder lists as voters are left out.
    """
    recovered = []
    for host in hosts:
        old_epoch = host.status.get("succeeds")
        if old_epoch and len(host.status["members"]) == 1 and cluster.observes(host.id) is not False:
            recovered.append(Choice(old_epoch, host.id))
    return recovered


def _refuse_live_cluster(cluster: Cluster, hosts: Sequence[Host], reached: Sequence[Host]) -> None:
    """Raise ConfigError if the old cluster has a leader, or a quorum of its voters is reachable from here or from
    the zone.
    """
    seen = [member for host in reached for member in host.status.get("members", ())]
    voters = {each["node_id"] for each in seen if each["role"] not in ("observer", "learner")}
    voters = voters or {host.id for host in hosts if not cluster.observes(host.id)}
    answering = {each["node_id"] for each in seen if each["reachable"]} | {host.id for host in hosts if host.status}
    if 2 * len(voters & answering) > len(voters) or any(host.status.get("leader") for host in hosts):
        raise ConfigError(
            "--take-over refused: a majority of the voters answers, or just did; nothing was changed. To change the "
            f"voters without data loss, edit `observers` in {cluster.argument('cluster.toml')}, and deploy"
        )


def _show_plan(zone: str, hosts: Sequence[Host], zone_hosts: Sequence[Host], inspected_at: float) -> None:
    """Print what a failover to `zone` does with each host, and up to which revision and time it has the writes."""
    for host in hosts:
        plan = "becomes a voter of a new cluster" if host in zone_hosts else "is abandoned"
        obstacle = f"; {host.obstacle}" if host.obstacle else ""
        say(f"{host.id} on {host.place}: {plan}{obstacle}")

    statuses = [host.status for host in zone_hosts if host.status]
    if not statuses:
        return
    extent = f"revision {max(status['revision'] for status in statuses)}"
    lags_s = [status["behind_s"] for status in statuses if status["behind_s"] is not None]
    if lags_s:
        complete_until = time.gmtime(inspected_at - min(lags_s))
        extent += f", and all that were acknowledged before {time.strftime('%Y-%m-%d %H:%M:%S UTC', complete_until)}"
    say(f"{zone} has the writes up to {extent}.")


def _stop_and_choose(cluster: Cluster, reached: Sequence[Host], records: Records) -> Choice:
    """Stop the standby zone's reachable nodes, and choose the node whose data seeds the new cluster.

    Normally that is the node with the newest log. But an interrupted earlier attempt, known from its `records`, may
    already have made another node a cluster of one ("recovered" it). That node must be chosen again, or there would
    be two clusters. Raises RaftkvError if no choice is safe.
    """
    was_any_node_running = any(host.status for host in reached)
    nodes_with_data = [node for node in run_in_parallel(_stop_and_read_log_position, reached) if node]
    possibly_recovered_ids = find_suspects(records, nodes_with_data)
    possibly_recovered = [host for host in reached if host.id in possibly_recovered_ids]
    recovered = _start_to_detect_recovery(cluster, possibly_recovered, records)

    verdict, choices = choose_data(records, nodes_with_data, recovered)
    _require_safe_choice(verdict, choices)
    [choice] = choices
    follows_earlier_attempt = verdict is not Verdict.NEWEST_LOG
    if follows_earlier_attempt:
        return choice

    if not was_any_node_running:
        # The old voters may be alive although this command cannot reach them. Only a running node can tell.
        _refuse_returned_voters(cluster, _host_of(choice, reached))
    say(f"{choice.node_id} has the newest data")
    return choice


def _require_safe_choice(verdict: Verdict, choices: Sequence[Choice]) -> None:
    """Raise RaftkvError if `verdict` says that no node can be chosen to seed the new cluster."""
    if verdict is Verdict.RIVAL_CHOICES:
        raise ConfigError(
            f"earlier --take-over runs chose {' and '.join(each.node_id for each in choices)}, and one may already "
            "run a new cluster. Repeat this when all hosts of the zone can be reached, or forget those that are lost "
            "for good with `raftkv init --remove`"
        )
    if verdict is Verdict.NO_COMMON_EPOCH:
        raise RaftkvError(
            "the zone's nodes are stopped, with no data or with data of different clusters or restores; see `raftkv "
            "recover`"
        )


def _stop_and_read_log_position(host: Host) -> StoppedNode | None:
    """Stop a node, and return the id of its Raft log with the last term and index.

    Returns None if the node has no data, or cannot be read.
    """
    try:
        host.control("stop")
        found = _read_recovery_report(host)
    except CommandFailed as error:
        say(error, f"{host.id} is left out: ")
        return None
    if not (found and found["history_id"]):
        return None
    return StoppedNode(found["node_id"], found["history_id"], found["log_term"], found["log_index"])


def _start_and_ask(host: Host) -> None:
    """Start a node, and read its status.

    A failed start only leaves the status empty, as the node may still be recoverable.
    """
    with suppress(CommandFailed):
        host.control("start")
        wait_until(lambda: [host.refresh_status()], lambda: bool(host.status.get("members")))


def _refuse_returned_voters(cluster: Cluster, host: Host) -> None:
    """Start a stopped node to check that the old voters are still down.

    If they are back, leave it running and raise ConfigError.
    """
    _start_and_ask(host)
    _refuse_live_cluster(cluster, [host], [host])
    host.control("stop")


def _start_to_detect_recovery(cluster: Cluster, hosts: Sequence[Host], records: Records) -> Choice | None:
    """Start the stopped node on each host, to learn whether an earlier failover attempt already recovered it.

    If so, leaves that node running and returns the earlier attempt's recorded choice. Otherwise returns None.
    """
    for host in hosts:
        if host.status:
            # This node was running at the start, so it has already been checked.
            continue
        _start_and_ask(host)
        for choice in _find_recovered(cluster, [host]):
            if choice in records.choices:
                return choice
        host.control("stop")
    return None


def _read_recovery_report(host: Host) -> dict[str, Any] | None:
    """Return a stopped node's `raftkv recover` report, or None if the command completed an interrupted recovery
    instead.
    """
    found: dict[str, Any] | None = json.loads(host.recover("--json"))
    return found


def _read_choice(cluster: Cluster, host: Host) -> Choice | None:
    words = host.ssh.run(f"cat {_RECORDS}/{cluster.choices.id} 2>/dev/null || true").decode().split()
    return Choice(*words) if words else None


def _record_choice(cluster: Cluster, host: Host, choice: Choice) -> None:
    host.write(f"{_RECORDS}/{cluster.choices.id}", f"{' '.join(choice)}\n".encode())


def _host_of(choice: Choice, reached: Sequence[Host]) -> Host:
    """Return the host of the chosen node. Raises ConfigError if it is not among the reachable hosts."""
    for host in reached:
        if host.id == choice.node_id:
            return host
    raise ConfigError(
        f"an earlier --take-over chose {choice.node_id}, which is unreachable and may already run a new "
        f"cluster. If it is lost for good, delete {_RECORDS} on the zone's hosts, and repeat this with the cluster "
        "directory from before that attempt"
    )


def _rewrite_folder(
    cluster: Cluster, authority: Authority, zone: str, zone_hosts: Sequence[Host], chosen: str
) -> None:
    """Keep only the chosen node in the cluster folder, and add a new node for each other host of the zone."""
    others = [host.place for host in zone_hosts if host.id != chosen]
    cluster.remove([node_id for node_id in cluster.hosts if node_id != chosen])
    cluster.choices = replace(cluster.choices, observers=[])
    written: Files = {}
    for place in others:
        written |= make_node(cluster, authority, place, zone)[1]
    save(cluster, written | cluster.record_choices("URL") | cluster.record_hosts(), [*cluster.hosts])


def _recover(cluster: Cluster, host: Host, old_epoch: str, *, is_repeat: bool) -> None:
    """Make the chosen node a cluster of one, and wait until it is ready. An earlier attempt may have done so.

    `old_epoch` identifies the cluster that is abandoned. A recovered node has another epoch.
    """
    # A node that does not respond may still be in the old cluster too.
    may_be_in_old_cluster = host.refresh_status().get("history_id", old_epoch) == old_epoch
    if may_be_in_old_cluster:
        host.control("stop")
        report = _read_recovery_report(host)
        # The stopped node's files tell for certain whether it has been recovered.
        if report and report["history_id"] == old_epoch:
            if is_repeat:
                # The folder no longer lists the old site, so only this node can tell whether that site is back.
                _refuse_returned_voters(cluster, host)
            result = json.loads(host.recover("--json", "--force-new-cluster", "--yes"))
            say(f"{host.id} bootstraps the new cluster with the writes up to revision {result['revision']}")
        host.control("start")

    if not wait_until(lambda: [host.refresh_status()], lambda: bool(host.status.get("ready"))):
        raise RaftkvError(f"{host.id} was recovered, but {host.describe_trouble()}; read its log, and repeat this")
