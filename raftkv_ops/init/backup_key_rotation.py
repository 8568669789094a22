"""`raftkv init --rotate-backup-key`: gives the backups a new key, and keeps the old ones for older backups."""

from __future__ import annotations

import shlex
from datetime import datetime, timedelta, timezone
from typing import Final

import msgspec
import typer
from raftkv_backup import cli_operations
from raftkv_backup.settings import KEEP, parse_rules

from raftkv_core._util.files import write_file
from raftkv_core.errors import ConfigError
from raftkv_ops.init.action_helpers import become_admin, print_steps, target_of, warn
from raftkv_ops.init.backups import RECIPIENTS, check_recipients, replace_key
from raftkv_ops.init.cluster_directory import BACKUP_KEY, CONFIGURATION, Cluster
from raftkv_ops.init.staged_files import Draft

__all__ = ["rotate_key"]

_KEEP: Final = ("service", "backup", "keep")


def rotate_key(cluster: Cluster) -> None:
    """Generate a new backup key, and retire the folder's old keys.

    Recipients whose private keys are elsewhere are kept.
    """
    if not cluster.choices.backup:
        raise ConfigError(f"the cluster in {cluster.folder} makes no backups; set them up with --backup ADDRESS")

    target = target_of(cluster)
    key_file = cluster.folder / BACKUP_KEY
    private_key, recipient = cli_operations.make_key()
    retired = cli_operations.public_keys(key_file) if key_file.exists() else []
    if cluster.choices.backup_recipient not in retired:
        raise ConfigError(
            f"{key_file} lacks the current key, which the retained backups need; nothing was changed. Put the newest "
            "copy of that file there. If the key is lost for good, append one from `age-keygen`, and run "
            f"`raftkv init {cluster.argument('')} --backup {shlex.quote(cluster.choices.backup)}`"
        )

    keys = key_file.read_bytes().rstrip() + b"\n\n" + private_key.encode()
    draft = Draft(cluster)
    target.update(draft)  # edits that all nodes have go into the shared file
    listed = draft.options(CONFIGURATION).get(RECIPIENTS) or ()
    dropped_recipients = [each for each in listed if each in retired and each != cluster.choices.backup_recipient]
    draft.changes.update(replace_key(draft, recipient, retired))
    cluster.choices = msgspec.structs.replace(cluster.choices, backup_recipient=recipient)
    draft.changes.update(cluster.record_choices("BACKUP"))
    target.update(draft)
    check_recipients(draft)

    # The old key is needed for as long as any node's retention rules keep a backup.
    retention_ages_s = []
    for name, options in {str(cluster.folder / CONFIGURATION): draft.options(CONFIGURATION), **draft.nodes}.items():
        try:
            retention_ages_s += [rule.age_s for rule in parse_rules(str(options.get(_KEEP) or KEEP))]
        except ValueError as error:
            raise ConfigError(f"{name}: {error}") from None

    retention_days = min(max(retention_ages_s) / 86_400 + 1, 1_000_000)  # the cap keeps the date representable
    until = datetime.now(timezone.utc) + timedelta(days=retention_days)

    # save the key before any file refers to it; follow symlinks, e.g. into a vault
    write_file(key_file.resolve(), keys)
    draft.save()
    typer.echo(f"Added a new key to the end of {key_file}; append it to every copy of that file.")
    for each in dropped_recipients:
        warn(f"{each} is no longer a recipient, as its key was in that file too; its owner needs a new one")

    typer.echo(
        f"If the nodes get it today, the old key is needed until {until:%Y-%m-%d}, and for as long as "
        "`raftkv backups list` shows backups from before the change."
    )
    print_steps([*target.update_steps(), become_admin(cluster), "raftkv backups now", "raftkv backups verify"])
