"""`raftkv init --backup`: the target of a cluster's backups, their key, and the credentials for the target."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import typer
from raftkv_backup import cli_operations

from raftkv_core.errors import ConfigError
from raftkv_ops.backup_source import BackupSource
from raftkv_ops.init.action_helpers import warn
from raftkv_ops.init.cluster_directory import BACKUP_KEY, CHOICES, CONFIGURATION, CREDENTIALS, Cluster, Files
from raftkv_ops.init.staged_files import Draft
from raftkv_ops.init.toml_editing import edit

__all__ = [
    "RECIPIENTS",
    "RETIRED_KEYS",
    "check_key",
    "check_recipients",
    "credential_steps",
    "needs_new_key",
    "print_key_advice",
    "recover_retired_keys",
    "refuse_retired_keys",
    "replace_key",
    "set_target",
]

RECIPIENTS: Final = ("service", "backup", "recipients")
RETIRED_KEYS: Final = "hosts/retired-backup-keys"
"""The file that lists former public backup keys, so that a stale key file cannot bring one back."""


def needs_new_key(draft: Draft, key_file: Path | None) -> bool:
    """Return whether the current backup key is missing from both the folder's key file and `key_file`.

    False if the folder has no key, or holds the key of another configured recipient.
    """
    held = _keys_in(draft.cluster.folder / BACKUP_KEY)
    present = draft.cluster.choices.backup_recipient
    if not held or present in (*held, *_keys_in(key_file)):
        return False
    listed = draft.options(CONFIGURATION).get(RECIPIENTS) or ()
    return not (present in listed and held[-1] in listed)


def set_target(draft: Draft, address: str, key_file: Path | None, credentials_file: Path | None) -> Files:
    """Configure backups to `address`, and return the files to write.

    A cluster that already has an encryption key keeps it. If its key file has lost that key, it switches to the
    file's last key. A cluster without a key takes the last key of its key file or else of `key_file`, preferring keys
    that are not retired. If there is neither file, a key is generated.
    """
    cluster = draft.cluster
    own_key = draft.cluster.folder / BACKUP_KEY
    address = cli_operations.check_address(address)
    recipient = cluster.choices.backup_recipient
    written = Files()
    if not recipient and own_key.is_symlink() and not own_key.exists():
        raise ConfigError(f"{own_key} links to a missing file; nothing was changed. Provide it, or remove the link")

    existing_key_file = None
    if not recipient:
        existing_key_file = own_key if own_key.exists() else key_file

    if existing_key_file:
        public_keys = cli_operations.public_keys(existing_key_file)
        written[BACKUP_KEY] = cli_operations.read_secret(existing_key_file)
        recipient = _choose_key(public_keys, _retired_keys(draft))
    elif not recipient:
        private_key, recipient = cli_operations.make_key()
        written[BACKUP_KEY] = private_key.encode()
    elif needs_new_key(draft, key_file):
        public_keys = cli_operations.public_keys(own_key)
        if public_keys[-1] in _retired_keys(draft):
            raise ConfigError(
                f"{own_key} is from before a backup key rotation; nothing was changed. Get its newest copy. If that "
                "is lost for good, append a key from `age-keygen`"
            )
        written |= replace_key(draft, public_keys[-1], [recipient])
        recipient = public_keys[-1]

    cluster.choices = msgspec.structs.replace(cluster.choices, backup=address, backup_recipient=recipient)
    cluster.shared.pop(CREDENTIALS, None)
    if not cluster.choices.backup_folder:
        source = credentials_file or cluster.folder / CREDENTIALS
        is_new = not (credentials_file or source.exists())
        content = (
            cli_operations.credentials_template(address).encode() if is_new else cli_operations.read_secret(source)
        )
        if b"AGE-SECRET-KEY" in content:
            raise ConfigError(f"{source} holds a private key, which must not be sent to hosts; pass it as --key-file")
        written[CREDENTIALS] = cluster.shared[CREDENTIALS] = content

    return written


def recover_retired_keys(draft: Draft, source: BackupSource) -> Files:
    """Rebuild the file of retired backup keys for a cluster that is restored from `source`.

    The folder and the key file may be from before a rotation, and a former key may have been appended to read older
    backups. Warns if archived backups hide a part of that history.
    """
    if not (source.address and source.key_file):
        return {}
    known = [*cli_operations.public_keys(source.key_file), *filter(None, [draft.cluster.choices.backup_recipient])]
    with suppress(ConfigError):  # the key file may be unreadable on purpose
        known += _keys_in(draft.cluster.folder / BACKUP_KEY)

    history = cli_operations.find_key_history(source.address, known, source.credentials_file)
    if not history.is_complete:
        warn("some backups are archived, so the history of the backup keys is incomplete")
        recipient = draft.cluster.choices.backup_recipient or _choose_key(known, history.replaced)
        if recipient not in history.current:
            warn(
                f"the newest backup is not encrypted for {recipient}, so that key may have been replaced. Before a "
                f"restored cluster makes backups, run `raftkv init {draft.cluster.argument('')} --rotate-backup-key`"
            )

    return _retire(draft, history.replaced) if history.replaced else {}


def _choose_key(held: list[str], retired: Collection[str]) -> str:
    return ([each for each in held if each not in retired] or held)[-1]


def replace_key(draft: Draft, new: str, retired: Collection[str]) -> Files:
    """Return the files for a rotation of the backup encryption key.

    They record the `retired` public keys, and list the `new` key as a recipient instead. Other recipients stay.
    """
    files = _retire(draft, retired)
    listed = draft.options(CONFIGURATION).get(RECIPIENTS)
    if listed:
        recipients = [new, *(each for each in listed if each not in (new, *retired))]
        files[CONFIGURATION] = edit(draft.get(CONFIGURATION) or b"", {RECIPIENTS: recipients})
    return files


def check_recipients(draft: Draft) -> None:
    """Raise ConfigError if a node's own `recipients` list lacks the cluster's current backup key."""
    for node_id, options in draft.nodes.items():
        if draft.cluster.choices.backup_recipient not in (options.get(RECIPIENTS) or ()):
            raise ConfigError(
                f"{node_id} overrides the setting `recipients`, so it would keep the old backup key; nothing was "
                f"changed. Move the list to {draft.cluster.folder / CONFIGURATION}, and give {node_id} the same list"
            )


def refuse_retired_keys(draft: Draft) -> None:
    """Raise ConfigError if a node of the updated draft would encrypt backups for a retired key."""
    for node_id, options in draft.nodes.items():
        retired_in_use = [each for each in _retired_keys(draft) if each in (options.get(RECIPIENTS) or ())]
        if retired_in_use:
            raise ConfigError(
                f"{node_id} would encrypt backups for {retired_in_use[0]}, which was replaced; nothing was changed. "
                f"After a conflict in git, keep the newer key in {CHOICES} and in `recipients`. To go back on "
                f"purpose, delete that key from {draft.cluster.folder / RETIRED_KEYS}"
            )


def check_key(cluster: Cluster, key_file: Path | None) -> None:
    if key_file and cluster.choices.backup_recipient not in cli_operations.public_keys(key_file):
        raise ConfigError(
            f"{cluster.folder} uses a different backup key than {key_file}; leave out --key-file, or use "
            "--rotate-backup-key"
        )


def print_key_advice(draft: Draft, former: str, key_file: Path | None) -> None:
    """Print which key file decrypts the backups, and how to store it.

    `draft` is already saved; `former` is the previous public key.
    """
    cluster = draft.cluster
    own_key = draft.cluster.folder / BACKUP_KEY
    reader = next((file for file in (own_key, key_file) if _reads_uploads(file, draft)), None)
    if cluster.choices.backup_recipient in _retired_keys(draft):
        warn(
            f"the nodes would encrypt backups for {cluster.choices.backup_recipient}, which was replaced: the folder "
            f"or its key is from before a rotation. Before you start them, run `raftkv init {cluster.argument('')} "
            f"--rotate-backup-key`. Replace no other copy of {BACKUP_KEY}: the newest backups need another key"
        )
    elif reader is None:
        warn(
            f"{own_key} is missing or cannot read what the nodes will upload; replace no other copy with it. Make "
            "sure that somebody has the key of their `recipients`. If that is lost, append one from `age-keygen` to "
            f"that file, and run `{_rerun_command(cluster)}`; any list of `recipients` that you wrote needs it too"
        )
    elif former not in ("", cluster.choices.backup_recipient):
        warn(
            f"{own_key} lacked the key {former}, so later backups get its last key instead. The kept backups need "
            "the former key: append this file to every other copy, and replace none"
        )
    elif reader == own_key and not {*_keys_in(key_file)} <= {*_keys_in(own_key)}:
        warn(
            f"backups go to {cluster.choices.backup}, and {own_key} can read the later ones. It lacks a key of "
            f"{key_file}, which kept backups may need: keep a copy of both, and replace neither with the other"
        )
    else:
        typer.echo(
            f"Backups go to {cluster.choices.backup}. Only {reader} can read them, and no host gets it: keep a copy "
            "where it outlives this machine and the cluster, such as in a password manager."
        )


def credential_steps(cluster: Cluster) -> list[str]:
    """Return a reminder to fill in the backup credentials file, if it contains only comments."""
    lines = [line.strip() for line in cluster.shared.get(CREDENTIALS, b"").splitlines()]
    if CREDENTIALS not in cluster.shared or any(line and not line.startswith(b"#") for line in lines):
        return []
    file = cluster.argument(CREDENTIALS)
    return [f"# unless the nodes' own identity gives access, fill in {file} and run: {_rerun_command(cluster)}"]


def _rerun_command(cluster: Cluster) -> str:
    return f"raftkv init {cluster.argument('')} --backup {shlex.quote(cluster.choices.backup)}"


def _keys_in(file: Path | None) -> list[str]:
    return cli_operations.public_keys(file) if file and file.exists() else []


def _reads_uploads(file: Path | None, draft: Draft) -> bool:
    try:
        held = {*_keys_in(file)}
    except ConfigError:  # the key file may be unreadable on purpose
        return False
    return all(held.intersection(options.get(RECIPIENTS) or ()) for options in draft.nodes.values())


def _retire(draft: Draft, keys: Collection[str]) -> Files:
    return {RETIRED_KEYS: "".join(f"{each}\n" for each in dict.fromkeys([*_retired_keys(draft), *keys])).encode()}


def _retired_keys(draft: Draft) -> list[str]:
    return (draft.get(RETIRED_KEYS) or b"").decode(errors="replace").split()
