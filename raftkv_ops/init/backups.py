"""`raftkv init --backup`: the target of a cluster's backups, their key, and the credentials for the target."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec
from raftkv_backup import api

from raftkv_core.errors import ConfigError
from raftkv_ops.init.cluster import BACKUP_KEY, CONFIGURATION, CREDENTIALS, Cluster, Files
from raftkv_ops.init.draft import Draft
from raftkv_ops.init.options import edit

__all__ = [
    "RECIPIENTS",
    "RETIRED_KEYS",
    "check_key",
    "credential_steps",
    "key_advice",
    "needs_new_key",
    "replace_key",
    "set_target",
]

RECIPIENTS: Final = ("service", "backup", "recipients")
RETIRED_KEYS: Final = "hosts/retired-backup-keys"
"""The former public keys, so that a stale key file brings none back."""


def needs_new_key(draft: Draft) -> bool:
    """Return whether the folder's key file lacks the present key, unless it is that of another recipient."""
    own_key, present = draft.cluster.folder / BACKUP_KEY, draft.cluster.choices.backup_recipient
    if not own_key.exists() or present in (held := api.public_keys(own_key)):
        return False
    listed = draft.options(CONFIGURATION).get(RECIPIENTS) or ()
    return not (present in listed and held[-1] in listed)


def set_target(draft: Draft, address: str, key_file: Path | None, credentials_file: Path | None) -> Files:
    """Let the cluster back up to `address`, and return the files to write for that.

    A cluster keeps its key, unless its key file has lost it. It then takes the last one there, else the last in
    `key_file`, else a new one."""
    cluster, own_key = draft.cluster, draft.cluster.folder / BACKUP_KEY
    address, recipient, written = api.check_address(address), cluster.choices.backup_recipient, Files()
    if needs_new_key(draft):
        held = api.public_keys(own_key)
        if held[-1].encode() in (draft.get(RETIRED_KEYS) or b""):
            raise ConfigError(
                f"{own_key} is from before a rotation; nothing was changed. Get its newest copy. If that is lost for "
                "good, append a key from `age-keygen`"
            )
        written |= replace_key(draft, held[-1], [recipient]) if recipient else {}
        recipient = held[-1]
    elif not recipient and key_file:
        recipient, written[BACKUP_KEY] = api.public_keys(key_file)[-1], key_file.read_bytes()
    elif not recipient:
        private_key, recipient = api.make_key()
        written[BACKUP_KEY] = private_key.encode()
    cluster.choices = msgspec.structs.replace(cluster.choices, backup=address, backup_recipient=recipient)
    cluster.shared.pop(CREDENTIALS, None)
    if not cluster.choices.backup_folder:
        source = credentials_file or cluster.folder / CREDENTIALS
        is_new = not (credentials_file or source.exists())
        content = api.credentials_template(address).encode() if is_new else source.read_bytes()
        if b"AGE-SECRET-KEY" in content:
            raise ConfigError(f"{source} holds a private key, which must go to no host; that belongs to --key-file")
        written[CREDENTIALS] = cluster.shared[CREDENTIALS] = content
    return written


def replace_key(draft: Draft, new: str, retired: Collection[str]) -> Files:
    """Return the files that record the present key as a former one, and that list the `new` public key in place of
    the `retired` ones. Other recipients stay."""
    files = {RETIRED_KEYS: (draft.get(RETIRED_KEYS) or b"") + f"{draft.cluster.choices.backup_recipient}\n".encode()}
    if listed := draft.options(CONFIGURATION).get(RECIPIENTS):
        recipients = [new, *(each for each in listed if each not in (new, *retired))]
        files[CONFIGURATION] = edit(draft.get(CONFIGURATION) or b"", {RECIPIENTS: recipients})
    return files


def check_key(cluster: Cluster, key_file: Path | None) -> None:
    if key_file and cluster.choices.backup_recipient not in api.public_keys(key_file):
        raise ConfigError(
            f"{cluster.folder} has another key for its backups than {key_file}; leave out --key-file, or use "
            "--rotate-backup-key"
        )


def key_advice(cluster: Cluster) -> str:
    return (
        f"Backups go to {cluster.choices.backup}. Only {cluster.folder / BACKUP_KEY} can read them, and no host gets "
        "it: keep a copy where it outlives this machine and the cluster, such as in a password manager."
    )


def credential_steps(cluster: Cluster) -> list[str]:
    """Return what to do first if the file of credentials has nothing but comments."""
    lines = [line.strip() for line in cluster.shared.get(CREDENTIALS, b"").splitlines()]
    if CREDENTIALS not in cluster.shared or any(line and not line.startswith(b"#") for line in lines):
        return []
    again = f"raftkv init {cluster.argument('')} --backup {shlex.quote(cluster.choices.backup)}"
    return [
        f"# unless the nodes' own identity gives access, fill in {cluster.argument(CREDENTIALS)} and run: {again}"
    ]
