"""`raftkv init --hosts` and `--kubernetes`: writes the nodes of a new cluster, which is empty or restored from a
backup.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import typer

from raftkv_core.errors import ConfigError
from raftkv_ops.backup_source import BackupSource
from raftkv_ops.init.action_helpers import become_admin, print_steps, save, target_of, validity, warn
from raftkv_ops.init.backups import check_key, credential_steps, print_key_advice, recover_retired_keys, set_target
from raftkv_ops.init.ca_loading import check_authority, load_authority, trusted_authority
from raftkv_ops.init.certificates import Authority, new_key
from raftkv_ops.init.cluster_directory import (
    BACKUP_KEY,
    CONFIGURATION,
    CREDENTIALS,
    ROOT_KEY,
    Choices,
    Cluster,
    Files,
    template,
)
from raftkv_ops.init.machine_files import Machines
from raftkv_ops.init.restore import BACKUP, Restore
from raftkv_ops.init.staged_files import Draft
from raftkv_ops.init.toml_editing import edit
from raftkv_server._util.scratch_folders import SCRATCH_PREFIX
from raftkv_server.cli.backup import fewer_members
from raftkv_server.cli.config_rendering import consensus_engines
from raftkv_server.cli.lazy import installed_plugins
from raftkv_server.process.signals import exiting_on_sigterm

__all__ = ["BackupOptions", "begin_cluster", "choose_storage", "new_cluster", "reopen_cluster"]

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_TLS_OPTIONS: Final = {"tls_certificate_file", "tls_key_file", "tls_authority_file"}


@dataclass(frozen=True)
class BackupOptions:
    """The options for `--backup` and `--restore`."""

    backup: str | None
    restore: str | None
    at: str | None
    epoch: str | None
    key_file: Path | None
    credentials_file: Path | None
    min_revision: int | None
    short_revisions: bool
    is_drill: bool


def new_cluster(folder: Path, choices: Choices) -> tuple[Cluster, Authority, Files]:
    """Return a new cluster without nodes, its certificate authority, and the files to write."""
    if choices.ca_key_file and not choices.ca_file:
        raise ConfigError("--ca-key needs --ca, the certificate of that key")
    if not _NAME.fullmatch(choices.name):
        raise ConfigError(
            f"{choices.name!r} cannot name a cluster; choose a folder whose name has up to 64 letters, digits, "
            "dots, dashes and underscores, and begins with a letter or digit"
        )

    allowed_names = (BACKUP_KEY, CREDENTIALS, BACKUP, CONFIGURATION, "plugins")
    names = (each.name for each in folder.glob("*") if not each.name.startswith(SCRATCH_PREFIX))
    if folder.exists() and (not folder.is_dir() or any(name not in allowed_names for name in names)):
        raise ConfigError(
            f"{folder} exists and is not an empty folder; nothing was changed. Choose another name, or use --add, "
            "--renew or --restore if it holds a cluster"
        )

    key_files = {} if choices.ca_file else {ROOT_KEY: new_key()}
    authority = (
        Authority.create(choices.name, key_files[ROOT_KEY])
        if key_files
        else load_authority(folder, choices, None, None)
    )
    return Cluster.new(folder, choices, authority.root), authority, key_files


def reopen_cluster(
    cluster: Cluster, wanted: Choices, given: set[str], ca: Path | None, ca_key: Path | None
) -> tuple[Cluster, Authority, Files]:
    """Reuse the folder of a lost cluster for a new one; return the cluster, its CA, and the files to write.

    Only explicitly given options override the saved settings.
    """
    draft = Draft(cluster)
    target_of(cluster).update(draft)  # options that all former nodes had in common go into the shared file
    draft.print_notes()
    changed = {name: getattr(wanted, name) for name in given & {"consensus", "etcd", "http_port", "namespace"}}
    if bool(wanted.namespace) != bool(cluster.choices.namespace):  # a move between machines and Kubernetes
        changed |= {"namespace": wanted.namespace, "http_port": wanted.http_port}

    cluster.choices = msgspec.structs.replace(cluster.choices, **changed)
    return (
        cluster,
        trusted_authority(cluster, ca, ca_key),
        {name: each for name, each in draft.changes.items() if each is not None},
    )


def choose_storage(cluster: Cluster, written: Files, storage: str) -> Files:
    """Return the shared raftkv.toml with `storage` selected.

    If the folder has plugins, validating the name is left to the hosts.
    """
    draft = Draft(cluster, written)
    if not draft.plugins():
        installed_plugins().storage(storage)
    text = draft.get(CONFIGURATION) or template(CONFIGURATION).encode()
    return {CONFIGURATION: edit(text, {("storage", "use"): storage})}


def begin_cluster(
    cluster: Cluster,
    authority: Authority,
    written: Files,
    hosts: Sequence[str],
    *,
    image: str,
    options: BackupOptions,
) -> None:
    """Give the cluster these hosts in place of its former ones, write its files, and print the next steps."""
    _check_plugins(cluster.choices)
    if options.is_drill:
        _check_drill(cluster, options)

    check_authority(cluster, authority)
    former = list(cluster.hosts)
    cluster.remove(former)
    for host in hosts:
        cluster.add(host)

    former_key = cluster.choices.backup_recipient
    key_file = options.key_file
    source = None
    if options.restore is not None:
        key_file = _or_own(key_file, cluster.folder / BACKUP_KEY)
        credentials_file = _or_own(options.credentials_file, cluster.folder / CREDENTIALS)
        source = BackupSource.parse(options.restore, options.at, options.epoch, key_file, credentials_file)
        retired = recover_retired_keys(Draft(cluster, written), source)  # a drill must make the same reads
        if not options.is_drill:
            written |= retired

    if options.backup is not None:
        written |= set_target(Draft(cluster, written), options.backup, options.key_file, options.credentials_file)
    if source is None:
        check_key(cluster, key_file)
        return _write(cluster, authority, written, image, None, former_key=former_key, key_file=key_file)

    # By default, a restored cluster continues to back up to the target that it was restored from.
    continues_backups = source.address and options.backup is None and not options.is_drill
    if continues_backups and cluster.choices.backup in ("", source.address):
        written |= set_target(Draft(cluster, written), source.address, source.key_file, source.credentials_file)

    with exiting_on_sigterm():
        restore = Restore.prepare(source, cluster.folder, options.min_revision, short=options.short_revisions)
    if former and restore.cluster_id() != cluster.choices.id:
        warn(f"the backup is of another cluster than the one in {cluster.folder}")
    if former:
        warn(f"the new cluster starts without {', '.join(former)}; stop any of them that still runs")

    return _write(
        cluster, authority, written, image, restore, former_key=former_key, key_file=source.key_file or key_file
    )


def _check_drill(cluster: Cluster, options: BackupOptions) -> None:
    """Raise ConfigError unless a --drill cluster gets a new folder and would upload no backups."""
    if options.backup is not None or cluster.hosts or cluster.removed:
        raise ConfigError("--drill needs a new folder, and cannot be combined with --backup")
    if any(key[:2] == ("service", "backup") for key in Draft(cluster).options(CONFIGURATION)):
        raise ConfigError(
            "a --drill cluster must not upload backups; remove the service `backup` from "
            f"{cluster.folder / CONFIGURATION}"
        )


def _or_own(given: Path | None, own: Path) -> Path | None:
    return given or (own if own.exists() else None)


def _write(
    cluster: Cluster,
    authority: Authority,
    written: Files,
    image: str,
    restore: Restore | None,
    *,
    former_key: str,
    key_file: Path | None,
) -> None:
    """Save the files of a new cluster, and print warnings and the next steps."""
    target = target_of(cluster, image)
    count = len(cluster.hosts)
    draft = save(cluster, written | target.create(authority, restore) | cluster.own_files(), [*cluster.hosts], image)
    cluster.folder.chmod(0o700)
    if restore is not None and isinstance(target, Machines):
        target.fill(restore)
    if restore is not None:
        warning = fewer_members(count, restore.members())
        if warning:
            warn(warning)

    if count < 3 or count % 2 == 0:
        spare = (count - 1) // 2
        better = max(3, count + 1)
        warn(f"a cluster of {count} survives the loss of {spare or 'no node'}; {better} would survive one more")

    nodes = ", ".join(f"{node_id} on {host}" for node_id, host in cluster.hosts.items())
    typer.echo(f"Wrote {cluster.folder}: {nodes}.")
    typer.echo(f"Keep it safe: it gives full access to the cluster. {validity(authority)}")
    if cluster.choices.backup:
        print_key_advice(draft, former_key, key_file)

    steps = [*credential_steps(cluster), *target.create_steps(restore), become_admin(cluster), "raftkv doctor"]
    remove = f"rm {cluster.argument(BACKUP)}    # once all is well: it is not encrypted"
    print_steps(steps if restore is None else [*steps, remove])


def _check_plugins(choices: Choices) -> None:
    """Raise ConfigError unless the chosen transports are installed, and the engine replicates over TLS."""
    registry = installed_plugins()
    for transport in ("http", "etcd") if choices.etcd else ("http",):
        registry.transport(transport)

    registry.consensus(choices.consensus)
    secure = [
        name
        for name in consensus_engines(registry)
        if {*registry.consensus(name).settings.__struct_fields__} >= _TLS_OPTIONS
    ]
    if choices.consensus not in secure:
        raise ConfigError(
            f"consensus {choices.consensus!r} does not replicate over TLS; installed engines that do: "
            f"{', '.join(secure) or 'none'}"
        )
