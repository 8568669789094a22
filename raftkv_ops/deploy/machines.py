"""Deploys to machines: compares each host with its node's folder, and hands the differences to a `Rollout`.

D/deployments   the id of each run that changed something; a host with another id is ahead of this folder
D/node1/begun   the node has been a member, so it must never start without its data
D/.user         the last --user. Git leaves it out, as each admin may have another
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from hashlib import sha256
from pathlib import Path
from typing import Final

from raftkv_core.addresses import Address
from raftkv_core.errors import ConfigError
from raftkv_ops.deploy.config_diff import check_peers, check_rolling, describe_changes
from raftkv_ops.deploy.dry_run import check_options
from raftkv_ops.deploy.host import PLACES, Host
from raftkv_ops.deploy.manual_edits import adopt_edits, choose_key
from raftkv_ops.deploy.rollout import CommandFailed, Rollout, on_all, say
from raftkv_ops.deploy.ssh import Ssh
from raftkv_ops.deploy.stale_secrets import SecretHistory
from raftkv_ops.init.backups import refuse_retired_keys
from raftkv_ops.init.cluster_directory import CERTIFICATES, CHAIN, CONFIGURATION, KEY, ROOT, Cluster, Files, template
from raftkv_ops.init.machine_files import BEGUN, Machines
from raftkv_ops.init.restore import BACKUP
from raftkv_ops.init.staged_files import Draft
from raftkv_ops.init.toml_editing import ETC, named_files
from raftkv_server.node.writes.format_gate import OBSERVERS_FORMAT

__all__ = ["deploy_machines", "inspect_host", "make_hosts", "retire"]

_DEPLOYMENTS: Final = "deployments"
_USER: Final = ".user"


def deploy_machines(
    cluster: Cluster,
    wheels: Sequence[Path],
    user: str | None,
    start: Sequence[str],
    reinstated: Sequence[str] = (),
    *,
    dry_run: bool,
    yes: bool,
) -> None:
    """Compare each host with the cluster's folder over SSH, show the plan, and carry it out once confirmed."""
    draft = Draft(cluster)
    machines = Machines(cluster)
    for node_id in cluster.current:
        if draft.get(f"{node_id}/{CONFIGURATION}") is None:
            raise ConfigError(f"{cluster.folder / node_id} is missing; put it back, or use `raftkv init --remove`")

    cluster.check_observers()
    machines.update(draft)
    hosts, login = make_hosts(draft, user)
    with ExitStack() as stack:
        for host in hosts:  # lock in a fixed order, so that one of two concurrent deployments gets all locks
            host.observes = cluster.observes(host.id)
            try:
                with stack.enter_context(closing(host.ssh)).limiting_time(is_needed=_is_needed(host)):
                    host.ssh.lock()
            except CommandFailed as error:
                host.obstacle = f"it cannot be reached as root ({error}); fix that, or use `raftkv init --remove`"

        reached = [host for host in hosts if not host.obstacle]
        if reached:
            draft.changes[_USER] = login.encode() or None

        # Read each host's state, and copy the edits made there into the folder.
        on_all(lambda host: _inspect_or_skip(draft, host), reached)
        reached = [host for host in reached if not host.obstacle]
        for host in reached:
            if host.installed == host.id:
                adopt_edits(draft, host, machines.generated(host.id))

        machines.update(draft, [host.id for host in reached if host.installed != host.id])
        refuse_retired_keys(draft)
        if any(host.has_data and not (host.deployment or _has_begun(draft, host.id)) for host in reached):
            _record_founders(draft)  # the cluster was bootstrapped by running `install.sh` manually

        rollout = Rollout(cluster.choices.name, hosts, cluster.former)
        for host in reached:
            host.obstacle = _obstacle(draft, host, hosts, rollout.admitted, start)

        history = _plan(draft, hosts, wheels, reinstated) if reached else None  # only hosts may have its key
        draft.print_notes()
        with rollout.reporting_interruption():
            if rollout.confirm(dry_run=dry_run, yes=yes) and history:
                _carry_out(draft, rollout, hosts, login, history)
            elif dry_run:
                return _check_options(draft, [host for host in hosts if host.changes])
            elif history:
                _record_secrets(history, reached)
            _record_members(draft, rollout, hosts)
            return rollout.finish()


def make_hosts(draft: Draft, user: str | None) -> tuple[list[Host], str]:
    """Return the cluster's hosts and the SSH user, which defaults to the user of the last deployment."""
    cluster = draft.cluster
    login = (draft.get(_USER) or b"").decode().strip() if user is None else user
    hosts = [
        Host(each, at, Machines(cluster).raft_address(each), Ssh(at, login), cluster.choices.id)
        for each, at in cluster.current.items()
    ]
    for host in hosts:
        host.may_join = _may_join(draft, host.id)
    return hosts, login


def _plan(draft: Draft, hosts: Sequence[Host], wheels: Sequence[Path], reinstated: Sequence[str]) -> SecretHistory:
    """Compute the changes of files and release that each host needs. Raises ConfigError.

    Returns the record of deployed secret versions, updated with the secrets about to be deployed.
    """
    wanted = {host: _wanted_files(draft, host) for host in hosts if not host.obstacle}
    history = SecretHistory(draft, (host.secret_history for host in hosts))
    history.admit(
        {host.id: _secrets(host.files) if host.installed == host.id else {} for host in wanted},
        {host.id: _secrets(files) for host, files in wanted.items()},
        reinstated,
    )
    for host, files in wanted.items():
        _compare(draft, host, hosts, files)
        _compare_release(draft, host, wheels)
    return history


def _secrets(files: Files) -> Files:
    """Return the secret files, which git does not track."""
    public = (CONFIGURATION, ROOT, CHAIN, *PLACES)
    return {name: content for name, content in files.items() if name not in public and not name.endswith(".py")}


def _record_secrets(history: SecretHistory, hosts: Sequence[Host]) -> None:
    copy = history.save()
    on_all(lambda host: host.keep_history(copy), [host for host in hosts if not host.obstacle])


def _check_options(draft: Draft, hosts: Sequence[Host]) -> None:
    """Validate the configuration for a dry run.

    Hosts that keep their release check all files without a lasting change; the other hosts' options are checked
    locally. Raises ConfigError.
    """
    if not all(on_all(Host.check, [host for host in hosts if not host.needs_release])):
        raise ConfigError("the configuration check failed on at least one host; see the errors above")
    texts = {host.id: draft.get(f"{host.id}/{CONFIGURATION}") or b"" for host in hosts if host.needs_release}
    check_options(texts, has_plugins=bool(draft.plugins()) or any(host.installed for host in hosts))


def inspect_host(draft: Draft, host: Host) -> None:
    """Read the host's state.

    Raises ConfigError if the host belongs to another cluster, or to a newer copy of the folder.
    """
    cluster = draft.cluster
    options = draft.options(f"{host.id}/{CONFIGURATION}")
    host.inspect(str(options.get(("node", "data_dir"), "data")))
    if host.installed and host.options.get(("cluster", "id")) != cluster.choices.id:
        raise ConfigError(
            f"{host.place} has a node of another cluster; nothing was changed. To retire that node, run there: "
            "systemctl disable --now raftkv && mv /etc/raftkv /etc/raftkv.old"
        )
    if host.deployment not in (draft.get(_DEPLOYMENTS) or b""):
        raise ConfigError(
            f"{host.place} was deployed from a newer copy of this cluster directory; nothing was changed. Update "
            f"yours. To overrule that deployment, add the line {host.deployment.decode()} to "
            f"{cluster.folder / _DEPLOYMENTS}"
        )
    if host.installed not in ("", *cluster.hosts, *cluster.removed):
        raise ConfigError(f"{host.place} has node {host.installed}, unknown to your cluster directory; update it")


def _is_needed(host: Host) -> bool:
    """Return whether the deployment depends on this host.

    A broken host of a non-voting member (observer) or of a new node must not block the deployment.
    """
    return not (host.observes or host.may_join)


def _inspect_or_skip(draft: Draft, host: Host) -> None:
    """Read a host's state. If that fails and the deployment does not need the host, record an obstacle instead."""
    try:
        with host.ssh.limiting_time(is_needed=_is_needed(host)):
            inspect_host(draft, host)
    except CommandFailed as error:
        if _is_needed(host):
            raise
        host.obstacle = f"it cannot be read ({error}); fix that, or use `raftkv init --remove`"


def _has_begun(draft: Draft, node_id: str) -> bool:
    return draft.get(f"{node_id}/{BEGUN}") is not None


def _may_join(draft: Draft, node_id: str) -> bool:
    is_founder = ("cluster", "members", node_id) in draft.options(f"{node_id}/{CONFIGURATION}")
    return not (is_founder or _has_begun(draft, node_id))


def _record_founders(draft: Draft) -> None:
    for node_id in draft.cluster.current:
        if ("cluster", "members", node_id) in draft.options(f"{node_id}/{CONFIGURATION}"):
            draft.changes[f"{node_id}/{BEGUN}"] = b""


def _obstacle(  # noqa: PLR0911 - one for each reason
    draft: Draft, host: Host, hosts: Sequence[Host], members: Sequence[str], start: Sequence[str]
) -> str:
    """Return the reason why starting this node would be unsafe, such as lost data; "" if there is none."""
    init = f"raftkv init {draft.cluster.argument('')}"
    has_begun = _has_begun(draft, host.id)
    has_leader = any(each.status.get("leader") for each in hosts)
    may_have_voted = host.id in members and (has_leader or host.may_join)
    if not host.has_data and (has_begun or (may_have_voted and host.id not in start)):
        consent = f"delete {host.id}/{BEGUN}" if has_begun else f"pass --start {host.id}"
        return (
            f"its data is gone; replace it with `{init} --add {host.place}`, or after a total loss use `{init} "
            f"--restore`. If it has never run, {consent}"
        )

    would_bootstrap = not (host.has_data or host.may_join)
    are_all_inspected = all(each.processor for each in hosts)
    if would_bootstrap and not are_all_inspected:
        return "a cluster is bootstrapped only when all its hosts are reachable"
    if host.may_join and not any(each.has_data and not each.may_join for each in hosts):
        return f"there is no member to add it to the cluster; after a total loss, use `{init} --restore`"
    if host.may_join and host.observes and 0 < max(each.status.get("format", 0) for each in hosts) < OBSERVERS_FORMAT:
        return "an observer needs the newest format; upgrade the others, run `raftkv finish-upgrade`, and repeat this"
    if has_leader and host.id not in members and not host.may_join:
        return f"it is not a member; forget it with `{init} --remove {host.id}`, or add it with `raftkv members add`"

    was_stopped = host.installed == host.id and host.is_stopped and not host.is_switching
    if was_stopped and host.id not in start:
        return f"it was stopped, or stopped itself; read its log, and pass --start {host.id} to start it"
    return ""


def _wanted_files(draft: Draft, host: Host) -> Files:
    names = [CONFIGURATION, *PLACES, *named_files(draft.options(f"{host.id}/{CONFIGURATION}"))]
    if host.installed == host.id:
        names += host.recorded  # `install.sh` alone also takes files that no option names
    return _read(draft, host, names) | ({KEY: choose_key(draft, host)} if KEY in names else {})


def _compare(draft: Draft, host: Host, hosts: Sequence[Host], files: Files) -> None:
    """Compare the host's installed files with the wanted `files`, and record the changes and uploads on `host`.

    Raises ConfigError for a change that would split the cluster.
    """
    if host.installed == host.id:
        if host.has_data:
            check_rolling(host.id, host.files, files)
        # An edit on the host may not be in effect yet, so it counts as a change too.
        changes = [*describe_changes(host.files, files), *describe_changes(host.files | host.recorded, files)]
        host.changes = [*dict.fromkeys(changes), *(f"no {name}" for name in host.recorded if name not in files)]
        if host.is_switching or not host.running:
            host.changes.append("its last start was not completed" if host.running else "it does not run")
    else:
        host.changes = [
            f"in place of {host.installed}, whose files and data stay" if host.installed else "a new node"
        ]

    peers = [each for each in hosts if each is not host and each.status.get("ready")]
    if peers:
        check_peers(host.id, files, peers[0].files)

    host.needs_start = any(change not in CERTIFICATES for change in host.changes)  # a node reloads its certificates
    host.store_format = max(each.status.get("format", 0) for each in hosts)
    files = (
        _read(draft, host, [BEGUN, "restore", *CERTIFICATES])
        | files
        | {"install.sh": template("install.sh").encode()}
    )
    host.uploads |= {f"{host.id}/{name}": content for name, content in files.items()}
    if "restore" in files and host.installed != host.id and (draft.cluster.folder / BACKUP).exists():
        host.uploads[BACKUP] = draft.cluster.folder / BACKUP


def _compare_release(draft: Draft, host: Host, wheels: Sequence[Path]) -> None:
    """Record on `host` which wheels it must install or remove, and the files to upload for that."""
    endings = (f"_{host.processor}.whl", "-any.whl")
    fitting = [path for path in wheels if path.name.endswith(endings)]
    raftkv_wheels = {path.name: path.read_bytes() for path in fitting if path.name.startswith("raftkv-")}
    has_release = host.installed or host.wheels
    needs_wheel = wheels or not has_release
    if needs_wheel and len(raftkv_wheels) != 1:
        raise ConfigError(f"{host.place} needs --wheel with exactly one wheel for {host.processor}; see `make dist`")

    plugins = _read(draft, host, [name for name in draft.plugins(f"{host.id}/") if name.endswith(endings)])
    wanted = {Path(name).name: sha256(content).hexdigest() for name, content in (raftkv_wheels | plugins).items()}
    changes = [name for name, checksum in wanted.items() if host.wheels.get(name) != checksum]
    changes += [f"no {name}" for name in host.wheels if name not in wanted and not name.startswith("raftkv-")]
    if host.is_broken:
        changes.append("a new environment, as its Python has changed")

    host.changes += changes
    host.needs_release = bool(changes)
    if host.needs_release:
        host.needs_start = True
        host.uploads |= {f"dependencies/{path.name}": path for path in fitting if path.name not in raftkv_wheels}
    host.uploads |= raftkv_wheels | {f"{host.id}/{name}": content for name, content in plugins.items()}


def _read(draft: Draft, host: Host, names: Sequence[str]) -> Files:
    contents = {name: draft.get(f"{host.id}/{name}") for name in names}
    return {name: content for name, content in contents.items() if content is not None}


def _carry_out(draft: Draft, rollout: Rollout, hosts: Sequence[Host], user: str, history: SecretHistory) -> None:
    """Check the new files on every changing host, then roll them out, and retire the removed nodes' hosts."""
    deployment = f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime())}-{secrets.token_hex(4)}\n".encode()
    changing = [host for host in hosts if host in rollout.changing]
    for host in changing:
        say(f"{host.id}: checking")
        host.uploads[f"{host.id}/deployment"] = deployment

    failed = [host for host, is_good in zip(changing, on_all(Host.check, changing), strict=True) if not is_good]
    have_only_observers_failed = all(host.id in rollout.observers for host in failed)
    if failed and (failed == changing or not have_only_observers_failed):
        raise ConfigError("the pre-deployment check failed, so no node was stopped or changed")

    for host in failed:  # the other hosts succeeded, so the cause is probably local, such as a full disk
        host.obstacle = "its check failed, as shown above"
    _record_secrets(history, hosts)
    draft.changes[_DEPLOYMENTS] = (draft.get(_DEPLOYMENTS) or b"") + deployment
    _record_members(draft, rollout, hosts)
    try:
        rollout.carry_out()
    finally:
        _record_members(draft, rollout, hosts)
        for node_id, address in rollout.removed.items():
            place = Address.parse(address).host
            if place not in draft.cluster.current.values():
                retire(draft.cluster, node_id, Ssh(place, user))


def _record_members(draft: Draft, rollout: Rollout, hosts: Sequence[Host]) -> None:
    for host in hosts:
        if host.has_data and (not host.may_join or host.id in rollout.admitted):
            draft.changes[f"{host.id}/{BEGUN}"] = b""
    draft.save()


def retire(cluster: Cluster, node_id: str, ssh: Ssh) -> None:
    """Stop and disable a former member's service, unless its host now runs another node."""
    runs_this_node = " && ".join(
        f"grep -qsx 'id = \"{each}\"' {ETC}{CONFIGURATION}" for each in (cluster.choices.id, node_id)
    )
    try:
        with closing(ssh):
            with ssh.limiting_time():  # it may have been removed because it hangs
                ssh.lock()
            ssh.run(f"if {runs_this_node}; then systemctl disable --now raftkv; fi")
        say(f"{node_id}: stopped; its data stays")
    except CommandFailed as error:
        say(f"{node_id}: not stopped ({error}); if its host returns, run there: systemctl disable --now raftkv")
