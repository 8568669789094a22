"""`raftkv init --rotate-backup-key`: gives the backups a new key, and keeps the old ones for older backups."""

from __future__ import annotations

import shlex

import msgspec
import typer
from raftkv_backup import cli_operations

from raftkv_core._util.files import write_file
from raftkv_core.errors import ConfigError
from raftkv_ops.init.action_helpers import become_admin, print_steps, target_of, warn
from raftkv_ops.init.backups import RECIPIENTS, check_recipients, replace_key
from raftkv_ops.init.cluster_directory import BACKUP_KEY, CONFIGURATION, Cluster
from raftkv_ops.init.staged_files import Draft

__all__ = ["rotate_key"]


def rotate_key(cluster: Cluster) -> None:
    """Generate a new key for encrypting the backups, and retire the keys in the folder's key file.

    Backups are encrypted for a list of public keys, the recipients. Those that are not in the key file stay.
    """
    if not cluster.choices.backup:
        raise ConfigError(f"the cluster in {cluster.folder} makes no backups; set them up with --backup ADDRESS")

    target = target_of(cluster)
    key_file = cluster.folder / BACKUP_KEY
    private_key, new_recipient = cli_operations.make_key()
    retired = cli_operations.public_keys(key_file) if key_file.exists() else []
    if cluster.choices.backup_recipient not in retired:
        raise ConfigError(
            f"{key_file} lacks the current key, which the retained backups need; nothing was changed. Put the newest "
            "copy of that file there. If the key is lost for good, append one from `age-keygen`, and run "
            f"`raftkv init {cluster.argument('')} --backup {shlex.quote(cluster.choices.backup)}`"
        )

    private_keys = key_file.read_bytes().rstrip() + b"\n\n" + private_key.encode()
    draft = Draft(cluster)
    # A first update moves manual edits that all nodes share, such as a list of recipients, into the shared options.
    target.update(draft)
    recipients = draft.options(CONFIGURATION).get(RECIPIENTS) or ()
    dropped_recipients = [each for each in recipients if each in retired and each != cluster.choices.backup_recipient]
    draft.changes.update(replace_key(draft, new_recipient, retired))
    cluster.choices = msgspec.structs.replace(cluster.choices, backup_recipient=new_recipient)
    draft.changes.update(cluster.record_choices("BACKUP"))
    # A second update copies the changed options back into each node's files.
    target.update(draft)
    check_recipients(draft)

    # The key is saved before any file refers to it. The key file may be a link, for example into a vault.
    write_file(key_file.resolve(), private_keys)
    draft.save()
    typer.echo(f"Added a new key to the end of {key_file}; append it to every copy of that file.")
    for recipient in dropped_recipients:
        warn(f"{recipient} is no longer a recipient, as its key was in that file too; its owner needs a new one")

    typer.echo("The old key is needed for as long as `raftkv backups list` shows backups from before the change.")
    print_steps([*target.update_steps(), become_admin(cluster), "raftkv backups now", "raftkv backups verify"])
