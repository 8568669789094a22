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
    keys_in_folder = _keys_in(draft.cluster.folder / BACKUP_KEY)
    current_key = draft.cluster.choices.backup_recipient
    if not keys_in_folder or current_key in (*keys_in_folder, *_keys_in(key_file)):
        return False
    recipients = draft.options(CONFIGURATION).get(RECIPIENTS) or ()
    holds_other_recipients_key = current_key in recipients and keys_in_folder[-1] in recipients
    return not holds_other_recipients_key


def set_target(draft: Draft, address: str, key_file: Path | None, credentials_file: Path | None) -> Files:
    """Configure encrypted backups to `address`, and return the files to write. Raises ConfigError."""
    cluster = draft.cluster
    address = cli_operations.check_address(address)
    recipient = cluster.choices.backup_recipient
    files = Files()
    if not recipient:
        recipient, files[BACKUP_KEY] = _find_or_make_first_key(draft, key_file)
    elif needs_new_key(draft, key_file):
        lost_recipient = recipient
        recipient = _find_replacement_key(draft)
        files |= replace_key(draft, recipient, [lost_recipient])

    cluster.choices = msgspec.structs.replace(cluster.choices, backup=address, backup_recipient=recipient)
    cluster.shared.pop(CREDENTIALS, None)
    if not cluster.choices.backup_folder:
        files[CREDENTIALS] = cluster.shared[CREDENTIALS] = _read_credentials(cluster, address, credentials_file)
    return files


def _find_or_make_first_key(draft: Draft, key_file: Path | None) -> tuple[str, bytes]:
    """Return the public key and the content of the key file, for a cluster that has no backup key yet.

    The key comes from the folder's own key file, or else from `key_file`. Without either, a new one is generated.
    """
    own_key_file = draft.cluster.folder / BACKUP_KEY
    if own_key_file.is_symlink() and not own_key_file.exists():
        raise ConfigError(
            f"{own_key_file} links to a missing file; nothing was changed. Provide it, or remove the link"
        )

    source = own_key_file if own_key_file.exists() else key_file
    if source is None:
        private_key, public_key = cli_operations.make_key()
        return public_key, private_key.encode()
    public_keys = cli_operations.public_keys(source)
    content = cli_operations.read_secret(source)
    return _choose_key(public_keys, _retired_keys(draft)), content


def _find_replacement_key(draft: Draft) -> str:
    """Return the last public key of the folder's key file, which has lost the current key. Raises ConfigError."""
    own_key_file = draft.cluster.folder / BACKUP_KEY
    last_key = cli_operations.public_keys(own_key_file)[-1]
    if last_key in _retired_keys(draft):
        raise ConfigError(
            f"{own_key_file} is from before a backup key rotation; nothing was changed. Get its newest copy. If that "
            "is lost for good, append a key from `age-keygen`"
        )
    return last_key


def _read_credentials(cluster: Cluster, address: str, credentials_file: Path | None) -> bytes:
    """Return the credentials for the backup target: those given, those in the folder, or a template to fill in."""
    source = credentials_file or cluster.folder / CREDENTIALS
    if credentials_file or source.exists():
        content = cli_operations.read_secret(source)
    else:
        content = cli_operations.credentials_template(address).encode()
    if b"AGE-SECRET-KEY" in content:
        raise ConfigError(f"{source} holds a private key, which must not be sent to hosts; pass it as --key-file")
    return content


def recover_retired_keys(draft: Draft, source: BackupSource) -> Files:
    """Rebuild the file that lists replaced backup keys, for a cluster that is restored from `source`.

    The folder and the key file may be from before a key rotation, and a former key may have been appended to read
    older backups. So the backups themselves are asked which keys were replaced.
    """
    if not (source.address and source.key_file):
        # A single backup file has no history of keys.
        return {}
    current_key = draft.cluster.choices.backup_recipient
    known_keys = list(cli_operations.public_keys(source.key_file))
    if current_key:
        known_keys.append(current_key)
    # The folder's key file may be unreadable on purpose.
    with suppress(ConfigError):
        known_keys += _keys_in(draft.cluster.folder / BACKUP_KEY)

    history = cli_operations.find_key_history(source.address, known_keys, source.credentials_file)
    if not history.is_complete:
        # A replacement may have gone unseen, so at least check the key that future backups will use.
        warn("some backups are archived, so the history of the backup keys is incomplete")
        future_key = current_key or _choose_key(known_keys, history.replaced)
        if future_key not in history.current:
            warn(
                f"the newest backup is not encrypted for {future_key}, so that key may have been replaced. Before a "
                f"restored cluster makes backups, run `raftkv init {draft.cluster.argument('')} --rotate-backup-key`"
            )

    return _retire(draft, history.replaced) if history.replaced else {}


def _choose_key(keys: list[str], retired: Collection[str]) -> str:
    """Return the last key that is not retired, or the last of all if every one is."""
    return ([each for each in keys if each not in retired] or keys)[-1]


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


def print_key_advice(draft: Draft, former_key: str, key_file: Path | None) -> None:
    """Tell the user which file can decrypt the backups, or warn that they may become unreadable.

    `former_key` is the public key from before this command, or "". `key_file` is the one that the user has passed.
    """
    cluster = draft.cluster
    current_key = cluster.choices.backup_recipient
    own_key_file = cluster.folder / BACKUP_KEY
    decrypting_file = next((file for file in (own_key_file, key_file) if _can_decrypt_new_backups(file, draft)), None)
    if current_key in _retired_keys(draft):
        warn(
            f"the nodes would encrypt backups for {current_key}, which was replaced: the folder "
            f"or its key is from before a rotation. Before you start them, run `raftkv init {cluster.argument('')} "
            f"--rotate-backup-key`. Replace no other copy of {BACKUP_KEY}: the newest backups need another key"
        )
    elif decrypting_file is None:
        warn(
            f"{own_key_file} is missing or cannot read what the nodes will upload; replace no other copy with it. "
            "Make sure that somebody has the key of their `recipients`. If that is lost, append one from "
            f"`age-keygen` to that file, and run `{_rerun_command(cluster)}`; any list of `recipients` that you "
            "wrote needs it too"
        )
    elif former_key and former_key != current_key:
        warn(
            f"{own_key_file} lacked the key {former_key}, so later backups get its last key instead. The kept "
            "backups need the former key: append this file to every other copy, and replace none"
        )
    elif decrypting_file == own_key_file and set(_keys_in(key_file)) - set(_keys_in(own_key_file)):
        warn(
            f"backups go to {cluster.choices.backup}, and {own_key_file} can read the later ones. It lacks a key of "
            f"{key_file}, which kept backups may need: keep a copy of both, and replace neither with the other"
        )
    else:
        typer.echo(
            f"Backups go to {cluster.choices.backup}. Only {decrypting_file} can read them, and no host gets it: "
            "keep a copy where it outlives this machine and the cluster, such as in a password manager."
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


def _can_decrypt_new_backups(file: Path | None, draft: Draft) -> bool:
    try:
        held = {*_keys_in(file)}
    except ConfigError:
        # The key file may be unreadable on purpose.
        return False
    return all(held.intersection(options.get(RECIPIENTS) or ()) for options in draft.nodes.values())


def _retire(draft: Draft, keys: Collection[str]) -> Files:
    return {RETIRED_KEYS: "".join(f"{each}\n" for each in dict.fromkeys([*_retired_keys(draft), *keys])).encode()}


def _retired_keys(draft: Draft) -> list[str]:
    return (draft.get(RETIRED_KEYS) or b"").decode(errors="replace").split()
