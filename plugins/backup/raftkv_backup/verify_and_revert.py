"""Backup checks and reads against a running cluster, for `backups verify`, `doctor` and `revert --from-backups`.

The client's commands load this module through an entry point. It is importable without the optional dependencies.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timezone
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, BinaryIO, Final

import typer

from raftkv_backup import cli_operations
from raftkv_backup.errors import BackupError
from raftkv_backup.manifest import fingerprint, newest_chain
from raftkv_client import Compacted, Entry
from raftkv_client.cli.plugins import CliClient, ask_node, parse_time
from raftkv_client.health import Finding, Survey
from raftkv_core.errors import ConfigError, RaftkvError
from raftkv_server.backups import read_records

if TYPE_CHECKING:
    from raftkv_backup.restore import Fetched
    from raftkv_backup.series_listing import Epoch

__all__ = ["FIND_KEY", "check_current", "choose_own", "findings", "read_entries"]

FIND_KEY: Final = "Append their key from another copy of that file. Otherwise they stay unreadable until they expire"
SILENCE_S: Final = 3.0
"""The read timeout for each of `raftkv doctor`'s four attempts, so that a hanging bucket cannot stall it."""


def choose_own(epoch: str, at: str | None, epochs: Sequence[Epoch]) -> Epoch:
    """Return the running cluster's backup series. Prompt the user if there is none, or it starts after `at`."""
    chain = newest_chain(epoch, (each.id for each in epochs))
    for each in epochs:
        if each.id == chain and (at is None or each.oldest <= parse_time(at, datetime.now(timezone.utc))):
            return each
    return cli_operations.ask_epoch(epochs)


def check_current(db: CliClient, fetched: Fetched, due: datetime) -> None:
    """Raise BackupError unless `fetched` is a backup of this cluster with all changes made before the time `due`."""
    revision = db.txn().revision
    status = ask_node(db).own
    if fetched.position.epoch != status["history_id"] or fetched.revision > revision:
        raise BackupError(
            f"{fetched} is from another cluster or restore, or ahead of this cluster (epoch "
            f"{status['history_id'][:8]}, revision {revision}); `raftkv doctor` may say why. Pass --epoch to verify "
            "it anyway"
        )

    now = datetime.now(timezone.utc)
    # A date far in the future does not prove that the backup is recent.
    if abs(now - fetched.time) > now - due and fetched.revision < revision:
        # If the history at that time is compacted, no change is known to be recent.
        with suppress(Compacted):
            revision = db.revision_at(due)
        if fetched.revision < revision:
            raise BackupError(f"{fetched} lacks the changes up to revision {revision}; `raftkv doctor` may say why")


def findings(survey: Survey, key_file: Path) -> Iterator[Finding]:
    """Yield `raftkv doctor` findings if the private keys in `key_file` cannot decrypt new or retained backups."""
    recipients_by_node = _recipient_fingerprints(survey)
    if not recipients_by_node:
        # No member runs the backup service.
        return

    try:
        own_fingerprints = {*map(fingerprint, cli_operations.public_keys(key_file))}
    except ConfigError as error:
        # This is only a note, because the decryption key may be kept offline on purpose.
        yield Finding(
            "backup_key",
            "note",
            None,
            f"the backup key was not checked: {error}",
            "Run `raftkv doctor` on a machine that has the key",
        )
        return

    target_address = os.environ.get("RAFTKV_BACKUP_TARGET")
    unreadable_nodes = ", ".join(
        node_id for node_id, recipients in recipients_by_node.items() if recipients.isdisjoint(own_fingerprints)
    )
    if unreadable_nodes:
        summary = f"{key_file} cannot read the backups of {unreadable_nodes}: they are encrypted for other keys"
        remedy = (
            "Get the newest copy of that file. If their key is lost, append a new one from `age-keygen`, and give "
            "that to the members"
        )
        yield Finding("backup_key", "critical", None, summary, remedy, "raftkv init FOLDER --backup ADDRESS")
    elif target_address:
        # New backups are readable, but retained ones may have been encrypted for an earlier key.
        yield from _kept_findings(survey, target_address, key_file)


def _recipient_fingerprints(survey: Survey) -> dict[str, set[float]]:
    """Return, by node id, the fingerprints of the public keys for which each member encrypts its backups."""
    fingerprints = {}
    for node_id, status in survey.answers.items():
        metrics = status.get("figures", {}).get("services", {}).get("backup", {})
        if "recipient_1" in metrics:
            fingerprints[node_id] = {value for name, value in metrics.items() if name.startswith("recipient_")}
    return fingerprints


def _kept_findings(survey: Survey, address: str, key_file: Path) -> Iterator[Finding]:
    """Yield findings for retained backups that the key cannot decrypt.

    Backup series (epochs) other than the cluster's current one get only the severity `note`, because they may belong
    to another cluster with the same name.
    """
    try:
        unreadable = cli_operations.find_unreadable(
            address, survey.own["cluster_name"], key_file, _credentials_file(), silence_s=SILENCE_S
        )
    except RaftkvError as error:
        remedy = "Run `raftkv backups verify` where the target can be reached"
        yield Finding("backup_key", "note", None, f"the keys of the kept backups are not checked: {error}", remedy)
        return

    own = newest_chain(survey.own["history_id"], unreadable)
    for epoch, summary in unreadable.items():
        yield Finding("backup_key", "warning" if epoch == own else "note", None, summary, FIND_KEY)


def _credentials_file() -> Path | None:
    name = os.environ.get("RAFTKV_BACKUP_CREDENTIALS_FILE")
    return Path(name) if name else None


def read_entries(db: CliClient, prefix: bytes, at: str, epoch: str | None) -> Iterator[Entry]:
    """Download the backup for the time `at`, and yield its keys under `prefix` in order, for `raftkv revert`.

    `epoch` selects a backup series by a prefix of its id; None prefers the running cluster's. Raises RaftkvError.
    """
    address = os.environ.get("RAFTKV_BACKUP_TARGET")
    key_file = os.environ.get("RAFTKV_BACKUP_KEY_FILE")
    if not (address and key_file):
        raise ConfigError("RAFTKV_BACKUP_TARGET or RAFTKV_BACKUP_KEY_FILE is not set; set both, or source admin.env")

    status = ask_node(db).own
    # The file has no name, so even SIGKILL leaves no decrypted data behind.
    with TemporaryFile() as file:
        try:
            fetched = cli_operations.fetch(
                address,
                file,
                key_file=Path(key_file),
                credentials_file=_credentials_file(),
                at=at,
                epoch=epoch,
                choose=partial(choose_own, status["history_id"], at),
            )
        except RaftkvError as error:
            # The messages suggest the option --at, which `raftkv revert` calls --to.
            error.args = (str(error).replace(" --at", " --to"),)
            raise

        if not epoch and fetched.epoch.cluster != status["cluster_name"]:
            raise ConfigError(f"{fetched} is from another cluster; pass --epoch {fetched.epoch.id[:8]} to use it")
        file.seek(0)
        typer.echo(f"Fetched {fetched}", err=True)
        yield from _entries_in_file(file, prefix)


def _entries_in_file(file: BinaryIO, prefix: bytes) -> Iterator[Entry]:
    """Yield the records under `prefix` in a backup file, as the client's entries."""
    chunks = iter(partial(file.read, 1 << 20), b"")
    for key, record in read_records(chunks, prefix):
        name = key.decode(errors="surrogateescape")
        content_type = (record.attributes or {}).get("content_type", "")
        lease = str(record.lease) if record.lease else None
        yield Entry(name, record.value, record.mod_revision, content_type, lease=lease)
