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
    _require_unused_folder(folder)

    files: Files = {}
    if choices.ca_file:
        authority = load_authority(folder, choices, None, None)
    else:
        files[ROOT_KEY] = new_key()
        authority = Authority.create(choices.name, files[ROOT_KEY])
    return Cluster.new(folder, choices, authority.root), authority, files


def _require_unused_folder(folder: Path) -> None:
    """Raise ConfigError if the folder holds anything but the files that a user may prepare for `init`."""
    allowed_names = (BACKUP_KEY, CREDENTIALS, BACKUP, CONFIGURATION, "plugins")
    names = (each.name for each in folder.glob("*") if not each.name.startswith(SCRATCH_PREFIX))
    if folder.exists() and (not folder.is_dir() or any(name not in allowed_names for name in names)):
        raise ConfigError(
            f"{folder} exists and is not an empty folder; nothing was changed. Choose another name, or use --add, "
            "--renew or --restore if it holds a cluster"
        )


def reopen_cluster(
    cluster: Cluster, wanted: Choices, given: set[str], ca: Path | None, ca_key: Path | None
) -> tuple[Cluster, Authority, Files]:
    """Reuse the folder of a lost cluster for a new one; return the cluster, its CA, and the files to write.

    Only explicitly given options override the saved settings.
    """
    draft = Draft(cluster)
    # This moves the options that all former nodes had in common into the shared file.
    target_of(cluster).update(draft)
    draft.print_notes()
    changed = {name: getattr(wanted, name) for name in given & {"consensus", "etcd", "http_port", "namespace"}}
    moves_to_or_from_kubernetes = bool(wanted.namespace) != bool(cluster.choices.namespace)
    if moves_to_or_from_kubernetes:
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
    """Give the cluster these hosts in place of its former ones, write its files, and print the next steps.

    `written` holds the files to write so far. A drill is a trial restore, which must never upload backups.
    """
    _check_plugins(cluster.choices)
    if options.is_drill:
        _check_drill(cluster, options)
    check_authority(cluster, authority)

    former_nodes = list(cluster.hosts)
    cluster.remove(former_nodes)
    for host in hosts:
        cluster.add(host)

    former_key = cluster.choices.backup_recipient
    if options.restore is None:
        _set_requested_target(cluster, written, options)
        check_key(cluster, options.key_file)
        _save_and_report(cluster, authority, written, image, None, former_key=former_key, key_file=options.key_file)
        return

    key_file = _given_or_existing(options.key_file, cluster.folder / BACKUP_KEY)
    credentials_file = _given_or_existing(options.credentials_file, cluster.folder / CREDENTIALS)
    source = BackupSource.parse(options.restore, options.at, options.epoch, key_file, credentials_file)
    _set_up_backups_after_restore(cluster, written, source, options)
    with exiting_on_sigterm():
        restore = Restore.prepare(source, cluster.folder, options.min_revision, short=options.short_revisions)
    _warn_of_former_nodes(cluster, former_nodes, restore)
    _save_and_report(
        cluster, authority, written, image, restore, former_key=former_key, key_file=source.key_file or key_file
    )


def _set_requested_target(cluster: Cluster, written: Files, options: BackupOptions) -> None:
    """Configure the backups that `--backup` asks for, if it was given, and add their files to `written`."""
    if options.backup is not None:
        written |= set_target(Draft(cluster, written), options.backup, options.key_file, options.credentials_file)


def _set_up_backups_after_restore(
    cluster: Cluster, written: Files, source: BackupSource, options: BackupOptions
) -> None:
    """Configure the backups of a cluster that is restored from `source`, and add their files to `written`."""
    # A drill makes these reads too, so that it fails wherever a real restore would.
    retired_keys = recover_retired_keys(Draft(cluster, written), source)
    if options.is_drill:
        return
    written |= retired_keys
    _set_requested_target(cluster, written, options)

    # By default, a restored cluster continues to back up to the target that it was restored from.
    continues_backups = source.address and options.backup is None
    if continues_backups and cluster.choices.backup in ("", source.address):
        written |= set_target(Draft(cluster, written), source.address, source.key_file, source.credentials_file)


def _warn_of_former_nodes(cluster: Cluster, former_nodes: Sequence[str], restore: Restore) -> None:
    if not former_nodes:
        return
    if restore.cluster_id() != cluster.choices.id:
        warn(f"the backup is of another cluster than the one in {cluster.folder}")
    warn(f"the new cluster starts without {', '.join(former_nodes)}; stop any of them that still runs")


def _check_drill(cluster: Cluster, options: BackupOptions) -> None:
    """Raise ConfigError unless a --drill cluster gets a new folder and would upload no backups."""
    if options.backup is not None or cluster.hosts or cluster.removed:
        raise ConfigError("--drill needs a new folder, and cannot be combined with --backup")
    if any(key[:2] == ("service", "backup") for key in Draft(cluster).options(CONFIGURATION)):
        raise ConfigError(
            "a --drill cluster must not upload backups; remove the service `backup` from "
            f"{cluster.folder / CONFIGURATION}"
        )


def _given_or_existing(given: Path | None, own: Path) -> Path | None:
    return given or (own if own.exists() else None)


def _save_and_report(
    cluster: Cluster,
    authority: Authority,
    written: Files,
    image: str,
    restore: Restore | None,
    *,
    former_key: str,
    key_file: Path | None,
) -> None:
    """Save the files of a new cluster, which `restore` may fill with a backup. Print warnings and the next steps."""
    target = target_of(cluster, image)
    node_count = len(cluster.hosts)
    draft = save(cluster, written | target.create(authority, restore) | cluster.own_files(), [*cluster.hosts], image)
    cluster.folder.chmod(0o700)
    if restore is not None:
        if isinstance(target, Machines):
            target.fill(restore)
        warning = fewer_members(node_count, restore.members())
        if warning:
            warn(warning)
    _warn_of_weak_node_count(node_count)

    nodes = ", ".join(f"{node_id} on {host}" for node_id, host in cluster.hosts.items())
    typer.echo(f"Wrote {cluster.folder}: {nodes}.")
    typer.echo(f"Keep it safe: it gives full access to the cluster. {validity(authority)}")
    if cluster.choices.backup:
        print_key_advice(draft, former_key, key_file)

    steps = [*credential_steps(cluster), *target.create_steps(restore), become_admin(cluster), "raftkv doctor"]
    if restore is not None:
        steps.append(f"rm {cluster.argument(BACKUP)}    # once all is well: it is not encrypted")
    print_steps(steps)


def _warn_of_weak_node_count(count: int) -> None:
    """Warn of one node, and of an even number, which survives no more failures than one node fewer."""
    if count < 3 or count % 2 == 0:
        survivable_failures = (count - 1) // 2
        better = max(3, count + 1)
        warn(
            f"a cluster of {count} survives the loss of {survivable_failures or 'no node'}; {better} would survive "
            "one more"
        )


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
