"""`raftkv init`: checks its options, and runs the action that they ask for. Each action makes all files in memory,
writes them, and prints the next steps."""

from __future__ import annotations

from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Final

import typer

from raftkv_core.errors import ConfigError
from raftkv_ops.backup_source import At, CredentialsFile, Epoch, KeyFile
from raftkv_ops.init.backup_key_rotation import rotate_key
from raftkv_ops.init.cluster_directory import CHOICES, Choices, Cluster, Ports
from raftkv_ops.init.existing_cluster import add_node, remove_host, renew_certificates, set_backups, update_nodes
from raftkv_ops.init.host_names import parse_hosts
from raftkv_ops.init.kubernetes import WORKLOAD, check_names, check_workload, pod_names
from raftkv_ops.init.new_cluster import BackupOptions, begin_cluster, choose_storage, new_cluster, reopen_cluster
from raftkv_ops.up.layout import HTTP_PORT
from raftkv_server.cli.backup import MinRevision, ShortRevisions
from raftkv_server.cli.config_rendering import fresh_cluster_id
from raftkv_server.cli.lazy import names_of

__all__ = ["init"]

_PREREQUISITES: Final = {
    **dict.fromkeys(("at", "epoch", "drill", "min_revision", "short_revisions"), ("restore",)),
    **dict.fromkeys(("key_file", "credentials_file"), ("restore", "backup")),
}
"""Maps an option to the options of which it requires at least one."""
_NEW_CLUSTER_OPTIONS: Final = {
    "consensus",
    "storage",
    "etcd",
    "ca",
    "ca_key",
    "extra_hosts",
    "backup",
    "restore",
    *_PREREQUISITES,
}
_OPTIONS_BY_ACTION: Final = {
    "hosts": {*_NEW_CLUSTER_OPTIONS, "http_port"},
    "kubernetes": {*_NEW_CLUSTER_OPTIONS, "nodes", "namespace", "image"},
    "add": {"ca", "ca_key", "observer", "zone"},
    "remove": set(),
    "rotate_backup_key": set(),
    "update": {"image"},
    "renew": {"ca", "ca_key", "extra_hosts"},
    "backup": {"key_file", "credentials_file"},
}
"""The actions of `init`, each with the options that apply to it."""
_PORT_MIN: Final = HTTP_PORT - min(Ports()) + 1024
_PORT_MAX: Final = HTTP_PORT - max(Ports()) + 65_535


def init(  # noqa: PLR0911 - one for each action
    context: typer.Context,
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="Where to write; its name is the cluster's.")],
    *,
    hosts: Annotated[
        str, typer.Option(metavar="HOST,…", help="Bootstrap a cluster on these host names or IP addresses.")
    ] = "",
    add: Annotated[
        str, typer.Option(metavar="HOST", help="Write a new node, also to replace one. On Kubernetes, name the pod.")
    ] = "",
    observer: Annotated[bool, typer.Option("--observer", help="With --add: all data, but no vote.")] = False,
    zone: Annotated[str, typer.Option(help="With --add: the node's site, as node.zone.")] = "",
    remove: Annotated[
        str, typer.Option(metavar="HOST", help="Forget a host, or one node id, that is no member any more.")
    ] = "",
    renew: Annotated[bool, typer.Option("--renew", help="Replace the certificates, for another year.")] = False,
    update: Annotated[
        bool,
        typer.Option("--update", help="Copy the shared options and plugins into the nodes' files, as deploy does."),
    ] = False,
    backup: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS",
            help="Back up to s3://BUCKET/PATH, gs://…, az://… or a shared directory. Also for an existing cluster.",
        ),
    ] = None,
    rotate_backup_key: Annotated[
        bool, typer.Option("--rotate-backup-key", help="Encrypt future backups with a new key.")
    ] = False,
    restore: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS|FILE",
            help="Bootstrap from a backup. An existing FOLDER keeps its CA, tokens and options, and "
            "forgets its hosts.",
        ),
    ] = None,
    drill: Annotated[
        bool, typer.Option("--drill", help="With --restore: a new cluster that uploads nothing.")
    ] = False,
    at: At = None,
    epoch: Epoch = None,
    key_file: KeyFile = None,
    credentials_file: CredentialsFile = None,
    min_revision: MinRevision = None,
    short_revisions: ShortRevisions = False,
    etcd: Annotated[bool, typer.Option("--etcd", help="Serve etcd's clients too.")] = False,
    consensus: Annotated[
        str, typer.Option(help="Consensus engine.", autocompletion=names_of("consensus"))
    ] = "sidecar",
    storage: Annotated[
        str, typer.Option(help="Storage engine. Default: lmdb.", autocompletion=names_of("storage"))
    ] = "",
    http_port: Annotated[
        int, typer.Option(help="Port for clients; all other ports shift with it.", min=_PORT_MIN, max=_PORT_MAX)
    ] = HTTP_PORT,
    ca: Annotated[
        Path | None,
        typer.Option(help="Sign with your own CA: its certificate, then any others up to the root."),
    ] = None,
    ca_key: Annotated[Path | None, typer.Option(help="The CA's private key. Default: in the file of --ca.")] = None,
    extra_hosts: Annotated[
        str,
        typer.Option(
            metavar="HOST,…",
            help="Add host names or IP addresses, such as a proxy's, to all nodes' certificates. Also with --renew.",
        ),
    ] = "",
    kubernetes: Annotated[
        bool,
        typer.Option(
            "--kubernetes",
            help="Bootstrap a cluster as a StatefulSet. The Helm chart does more: docs/run/kubernetes.md.",
        ),
    ] = False,
    nodes: Annotated[int, typer.Option(help="With --kubernetes: the number of pods.", min=1, max=9)] = 3,
    namespace: Annotated[str, typer.Option(help="With --kubernetes: the namespace of all objects.")] = "default",
    image: Annotated[
        str, typer.Option(help="With --kubernetes: the image, built from the Dockerfile. Default: raftkv:VERSION.")
    ] = "",
) -> None:
    """Write everything that the machines of a secure cluster need.

    Each host gets a folder with its configuration, certificate, secrets and
    systemd unit. This contacts no host, and prints the next steps. For a trial
    on this machine, use --hosts 127.0.0.2,127.0.0.3,127.0.0.4.
    """
    given = _find_given_options(context)
    action = _select_action(given - {"folder"})
    _require_printable([folder, *(file.resolve() for file in (ca, ca_key) if file)])
    extra = extra_hosts.split(",") if extra_hosts else []
    if update:
        return update_nodes(Cluster.read(folder), image)
    if rotate_backup_key:
        return rotate_key(Cluster.read(folder))
    if renew:
        return renew_certificates(Cluster.read(folder), ca, ca_key, extra)
    if action == "add":
        return add_node(Cluster.read(folder), add, ca, ca_key, observes=observer, zone=zone)
    if action == "remove":
        return remove_host(Cluster.read(folder), remove)
    if action == "backup":
        return set_backups(Cluster.read(folder), backup or "", key_file, credentials_file)

    # The remaining actions, --hosts and --kubernetes, create a cluster.
    choices = Choices(
        name=folder.resolve().name,
        id=fresh_cluster_id(),
        consensus=consensus,
        etcd=etcd,
        http_port=http_port,
        namespace=namespace if kubernetes else "",
        ca_file=str(ca.resolve()) if ca else "",
        ca_key_file=str(ca_key.resolve()) if ca_key else "",
    )
    replaces_lost_cluster = restore is not None and (folder / CHOICES).exists()
    if replaces_lost_cluster:
        cluster, authority, files_to_write = reopen_cluster(Cluster.read(folder), choices, given, ca, ca_key)
        if kubernetes and (folder / WORKLOAD).exists():
            # The existing StatefulSet's manifest is kept, so the options must agree with it.
            nodes = nodes if "nodes" in given else len(set(cluster.hosts.values()))
            check_workload(folder, cluster.choices, nodes, image)
    else:
        cluster, authority, files_to_write = new_cluster(folder, choices)

    cluster.add_extra_hosts(extra)
    if storage:
        files_to_write |= choose_storage(cluster, files_to_write, storage)

    if kubernetes:
        image = image or f"raftkv:{version('raftkv')}"
        check_names(cluster.choices.name, cluster.choices.namespace, image)

    node_hosts = pod_names(cluster.choices.name, nodes) if kubernetes else parse_hosts(hosts)
    options = BackupOptions(
        backup, restore, at, epoch, key_file, credentials_file, min_revision, short_revisions, drill
    )
    return begin_cluster(cluster, authority, files_to_write, node_hosts, image=image, options=options)


def _find_given_options(context: typer.Context) -> set[str]:
    """Return the names of the parameters that were typed on the command line, as opposed to defaults."""
    sources = {name: context.get_parameter_source(name) for name in context.params}
    return {name for name, source in sources.items() if source is not None and source.name == "COMMANDLINE"}


def _require_printable(paths: list[Path]) -> None:
    for path in paths:
        if not str(path).isprintable():
            raise ConfigError(f"the path {str(path)!r} has characters that cannot be printed or saved; rename it")


def _select_action(given: set[str]) -> str:
    """Return the action, such as "add" or "renew", that the options `given` on the command line select.

    Raises ConfigError unless there is exactly one, and all other options apply to it.
    """
    # --backup is an action only on its own; otherwise it is an option of a new cluster.
    actions = (given & _OPTIONS_BY_ACTION.keys()) - {"backup"}
    if not actions and "restore" not in given:
        actions = given & {"backup"}
    if len(actions) != 1:
        raise ConfigError(
            "give one of --hosts and --kubernetes to create a cluster, also with --restore; or one of --add, "
            "--remove, --renew, --update, --backup and --rotate-backup-key for an existing one"
        )

    (action,) = actions
    for name in sorted(given - {action}):
        option = f"--{name.replace('_', '-')}"
        if name in _PREREQUISITES and given.isdisjoint(_PREREQUISITES[name]):
            raise ConfigError(f"{option} requires {' or '.join(f'--{other}' for other in _PREREQUISITES[name])}")
        if name not in _OPTIONS_BY_ACTION[action]:
            fitting_actions = " or ".join(
                f"--{other}" for other, options in _OPTIONS_BY_ACTION.items() if name in options
            )
            raise ConfigError(f"{option} works with {fitting_actions}, not with --{action.replace('_', '-')}")

    return action
