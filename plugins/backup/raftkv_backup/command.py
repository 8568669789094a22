"""The `raftkv backups` commands. All but `now` read the target directly, and so work without a cluster."""

# ruff: noqa: PLC0415 - `now` and the help work without the extra's libraries

from __future__ import annotations

import signal
import sys
import time
from datetime import datetime, timezone
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer

from raftkv_backup import cli_operations, verify_and_revert
from raftkv_backup.errors import BackupError, Damaged
from raftkv_backup.plugin import BACKUP, REQUEST_KEY
from raftkv_client import Forbidden, OutcomeUnknown, Overloaded, RequestError, Unavailable
from raftkv_client.cli.plugins import (
    CliClient,
    Connect,
    Json,
    ask_node,
    client_command,
    format_time,
    parse_duration,
    print_result,
    print_table,
    printable,
)
from raftkv_client.health import Survey, size
from raftkv_core.errors import ConfigError

if TYPE_CHECKING:
    from raftkv_backup.restore import Fetched
    from raftkv_backup.series_listing import Epoch
    from raftkv_server.backups import BackupPosition

__all__ = ["app"]

MAX_AGE: Final = "5min"
POLL_INTERVAL_S: Final = 0.25
PATIENCE_S: Final = 30.0
"""How long `raftkv backups now` waits for the leader to start the backup."""

app = typer.Typer(help="List, verify and fetch the backups of the service `backup`.", no_args_is_help=True)


def _option(flag: str, text: str, variable: str | None = None) -> Any:
    return typer.Option(flag, help=text, envvar=variable, show_default=False)


Address = Annotated[str | None, _option("--target", "The backups' directory or bucket.", "RAFTKV_BACKUP_TARGET")]
KeyFile = Annotated[Path | None, _option("--key-file", "File with the private key.", "RAFTKV_BACKUP_KEY_FILE")]
Credentials = Annotated[
    Path | None,
    _option("--credentials-file", "File with the bucket's variables.", "RAFTKV_BACKUP_CREDENTIALS_FILE"),
]
EpochId = Annotated[str | None, _option("--epoch", "The start of an epoch's id, if the target has several.")]
At = Annotated[str | None, _option("--at", 'Not the newest moment, but "14:02", "yesterday 18:00" or "10 min ago".')]


@app.callback()
def _clean_up_on_signals(context: typer.Context) -> None:
    """Let SIGTERM and a closed terminal unwind the stack: temporary directories hold decrypted data."""
    for each in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(each) != signal.SIG_IGN:
            before = signal.signal(each, lambda number, _frame: sys.exit(128 + number))
            context.call_on_close(partial(signal.signal, each, before))


@app.command("list")
def list_backups(
    target: Address = None, credentials_file: Credentials = None, epoch: EpochId = None, as_json: Json = False
) -> None:
    """List the full backups, and the time that each one's increments cover. Needs no key."""
    cli_operations.require_libraries()
    from raftkv_backup.series_listing import describe_fulls, read_epochs
    from raftkv_backup.target import Target

    storage = Target(_required(target, "--target"), credentials_file)
    all_series = read_epochs(storage, prefix=epoch or "")
    listings = [(series, *describe_fulls(storage, series)) for series in all_series]
    if as_json:
        documents = [_series_as_json(*listing) for listing in listings]
        print_result(msgspec.to_builtins(documents), "", as_json=True)
        return

    for number, listing in enumerate(listings):
        if number > 0:
            typer.echo()
        _print_series(*listing)


def _series_as_json(series: Epoch, rows: list[dict[str, Any]], faults: list[str]) -> dict[str, Any]:
    return {
        "id": series.id,
        "cluster": series.cluster,
        "oldest": series.oldest,
        "newest": series.newest,
        "revision": series.revision,
        "backups": rows,
        "faults": faults,
    }


def _print_series(series: Epoch, rows: list[dict[str, Any]], faults: list[str]) -> None:
    """Print a heading for a backup series, a table of its full backups, and a warning for each problem."""
    typer.echo(str(series))
    if rows:
        print_table(list(map(_cells, rows)), ("full backup", "revision", "keys", "size", "changes until", ""))
    for fault in faults:
        typer.echo(printable(f"warning: {fault}"))


def _cells(row: dict[str, Any]) -> list[str]:
    until = "-" if row["until"] == row["time"] else format_time(row["until"])
    figures = [str(row["revision"]), f"{row['keys']:,}", size(row["stored_bytes"])]
    return [format_time(row["time"]), *figures, until, "after a gap" if row["gap"] else ""]


@app.command()
@client_command
def verify(
    connect: Connect,
    context: typer.Context,
    file: Annotated[Path | None, typer.Argument(help="A backup file, instead of the target.")] = None,
    *,
    target: Address = None,
    key_file: KeyFile = None,
    credentials_file: Credentials = None,
    at: At = None,
    epoch: EpochId = None,
    max_age: Annotated[str | None, _option("--max-age", "Fail if older changes may be missing, such as 1h.")] = None,
    as_json: Json = False,
) -> None:
    """Test-restore the newest backup in a temporary directory, and check the digest that the cluster recorded.

    Exits with 1 if an object is corrupt or missing. Warns of retained backups that are archived, or that the key
    cannot decrypt. TMPDIR needs space for about three times the data.

    With --url or RAFTKV_URL, it takes that cluster's backups, and fails if they lack a change that is older than
    --max-age, by default five minutes, or if the cluster refuses the token. If no cluster responds, it fails, unless
    you pass --max-age, which then limits the age of the newest backup, or choose a backup with --at, --epoch or FILE.
    """
    if file and (at or epoch):
        raise ConfigError("a backup file holds a single point in time; leave out --at and --epoch")
    if at and max_age:
        raise ConfigError("--max-age cannot be combined with --at")

    cutoff_s = max(0.0, time.time() - parse_duration(max_age or MAX_AGE))
    if file:
        _verify_file(file, max_age, cutoff_s, as_json=as_json)
        return

    # A target can hold several series of backups, called epochs. By default, take the running cluster's.
    works_without_cluster = bool(at or max_age)
    cluster_epoch = "" if epoch else _ask_epoch_of_cluster(connect, context, may_skip=works_without_cluster)
    has_cluster_responded = bool(cluster_epoch)
    choose_clusters_epoch = partial(verify_and_revert.choose_own, cluster_epoch, at)
    choose_epoch = choose_clusters_epoch if has_cluster_responded else cli_operations.ask_epoch
    fetched, restored = _fetch_and_restore(
        target, key_file, credentials_file, at=at, epoch=epoch, choose=choose_epoch
    )

    if has_cluster_responded and not at:
        # The cluster knows when its data last changed, so an old backup of an idle store still passes.
        with connect() as db:
            verify_and_revert.check_current(db, fetched, datetime.fromtimestamp(cutoff_s, timezone.utc))
    elif max_age:
        _check_age(restored, str(fetched), max_age, cutoff_s)
    elif not (at or epoch):
        raise BackupError(
            f"{fetched} can be restored, but no cluster has confirmed that this backup is current. Set RAFTKV_URL to "
            "the running cluster, or pass --max-age, such as 1h. To verify an old backup, choose it with --at or "
            "--epoch, or pass a backup file"
        )

    _print_verified(restored, str(fetched), _facts(fetched), as_json=as_json)
    if fetched.faults:
        raise Damaged("this point in time can be restored, but other backup objects are damaged or missing")
    if target and key_file:
        # Only one backup was restored. The others that are kept may be archived, or encrypted for an earlier key.
        _warn_of_unrestorable_backups(target, fetched.epoch, key_file, credentials_file)


def _verify_file(file: Path, max_age: str | None, cutoff_s: float, *, as_json: bool) -> None:
    """Test-restore a backup file in a temporary directory, check its age, and print the result."""
    from raftkv_server.backups import scratch_folder, verify_backup

    with scratch_folder() as folder:
        store_directory = Path(folder, "restored")
        store_directory.mkdir()
        restored = verify_backup(file, store_directory)

    description = f"{printable(str(file))}: revision {restored.revision}, {restored.keys:,} keys"
    if max_age:
        _check_age(restored, description, max_age, cutoff_s)
    _print_verified(restored, description, {}, as_json=as_json)


def _fetch_and_restore(
    target: str | None, key_file: Path | None, credentials_file: Path | None, **selection: Any
) -> tuple[Fetched, BackupPosition]:
    """Download a backup, test-restore it in a temporary directory, and check the result against its manifest."""
    from raftkv_server.backups import scratch_folder, verify_backup

    with scratch_folder() as folder:
        store_directory = Path(folder, "restored")
        store_directory.mkdir()
        backup_file = Path(folder, "backup")
        fetched = _fetch(backup_file, target, key_file, credentials_file, **selection)
        # `_fetch` has checked that the optional libraries, which this module needs, are installed.
        from raftkv_backup.restore import check_position

        restored = verify_backup(backup_file, store_directory)
        check_position(restored, fetched.position)
    return fetched, restored


def _check_age(restored: BackupPosition, description: str, max_age: str, cutoff_s: float) -> None:
    """Raise BackupError if a backup is from before `cutoff_s`, or dated more than `max_age` in the future."""
    if restored.complete_s < cutoff_s:
        raise BackupError(f"{description} is older than {max_age}; check that backups are still made")
    if restored.complete_s > time.time() + parse_duration(max_age):
        raise BackupError(f"{description} is dated in the future, so its age is unknown; check the clocks")


def _print_verified(restored: BackupPosition, description: str, details: dict[str, Any], *, as_json: bool) -> None:
    facts = {
        "epoch": restored.epoch,
        **details,
        "revision": restored.revision,
        "keys": restored.keys,
        "digest": restored.keys_digest,
    }
    print_result(facts, f"verified {description}, digest {restored.keys_digest}", as_json=as_json)


def _warn_of_unrestorable_backups(target: str, series: Epoch, key_file: Path, credentials_file: Path | None) -> None:
    """Print a warning for the retained backups that are archived, or that the key cannot decrypt."""
    for name in cli_operations.find_archived(target, series, credentials_file):
        typer.echo(f"warning: the backup {name} is archived; retrieve it before a restore of its time", err=True)
    unreadable = cli_operations.find_unreadable(target, series.cluster, key_file, credentials_file)
    for summary in unreadable.values():
        typer.echo(printable(f"warning: {summary}. {verify_and_revert.FIND_KEY}"), err=True)


def _ask_epoch_of_cluster(connect: Connect, context: typer.Context, *, may_skip: bool) -> str:
    """Return the id of the running cluster's Raft log (epoch), which also names its backup series.

    Returns "" if no URL was given or the cluster is down, and with `may_skip` also if the user may read no key.
    """
    url_source = context.get_parameter_source("url")
    was_url_given = url_source and url_source.name != "DEFAULT"
    if not was_url_given:
        return ""

    try:
        with connect() as db:
            # An empty transaction fails unless the cluster has a quorum.
            db.txn()
            return str(ask_node(db).own["history_id"])
    except RequestError as error:
        if isinstance(error, Forbidden):
            if not may_skip:
                remedy = "let that user read some key, or pass --max-age to check only the age of the newest backup"
                raise ConfigError(f"the backups cannot be compared with the cluster: {error}; {remedy}") from error
        elif not _is_outage(error):
            # A refused token or certificate would recur in every run, and hide that the backups have stopped.
            raise
        typer.echo(printable(f"warning: the backups are not compared with the cluster: {error}"), err=True)
        return ""


def _is_outage(error: RequestError) -> bool:
    # A rate limit, or a JWT with an unknown key, does not mean that the cluster is down.
    is_refusal = isinstance(error, Overloaded) or error.code == "issuer_keys_missing"
    return isinstance(error, Unavailable | OutcomeUnknown) and not is_refusal


@app.command()
def fetch(
    file: Annotated[Path, typer.Argument(help="Where to write the backup.", show_default=False)],
    *,
    target: Address = None,
    key_file: KeyFile = None,
    credentials_file: Credentials = None,
    at: At = None,
    epoch: EpochId = None,
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
    as_json: Json = False,
) -> None:
    """Download the newest backup as a file for `raftkv restore`. The file is not encrypted."""
    from raftkv_server.backups import refuse_special_file

    refuse_special_file(file)
    if file.exists() and not force:
        raise ConfigError(f"{file} exists; choose another file, or pass --force")
    fetched = _fetch(file, target, key_file, credentials_file, at=at, epoch=epoch, choose=cli_operations.ask_epoch)
    print_result(_facts(fetched), f"{printable(str(file))}: {fetched}", as_json=as_json)


def _fetch(file: Path, target: str | None, key_file: Path | None, credentials: Path | None, **moment: Any) -> Any:
    address = _required(target, "--target")
    key = Path(_required(key_file, "--key-file"))
    return cli_operations.fetch(address, file, key_file=key, credentials_file=credentials, **moment)


def _facts(fetched: Any) -> dict[str, Any]:
    where = {"cluster": fetched.epoch.cluster, "epoch": fetched.epoch.id, "time": msgspec.to_builtins(fetched.time)}
    return {**where, "revision": fetched.revision, "keys": fetched.keys, "faults": fetched.faults}


def _required(value: str | Path | None, flag: str) -> str:
    if not value:
        raise ConfigError(f"{flag} is missing; pass it, or source the admin.env that `raftkv init --backup` wrote")
    return str(value)


@app.command()
@client_command
def now(connect: Connect, as_json: Json = False) -> None:
    """Have the leader make a full backup, and wait until it is uploaded. Needs an admin."""
    with connect() as db:
        metrics = _leader_metrics(ask_node(db, needs_right=True))
        earlier_failures = metrics.get("failures_total", 0)
        # The leader takes a deletion of this key as the request for a full backup.
        request_revision = db.put(REQUEST_KEY, b"")
        db.delete(REQUEST_KEY)
        revision = _wait_for_full_backup(db, request_revision, earlier_failures)

    print_result({"revision": revision}, f"a full backup at revision {revision} is uploaded", as_json=as_json)


def _wait_for_full_backup(db: CliClient, request_revision: int, earlier_failures: float) -> int:
    """Poll the leader until it has uploaded a full backup newer than `request_revision`; return its revision.

    Raises BackupError if the leader reports a new failure, or runs no backup for `PATIENCE_S`.
    """
    deadline = time.monotonic() + PATIENCE_S
    while True:
        survey = ask_node(db)
        metrics = _leader_metrics(survey)
        if metrics.get("full_revision", 0) > request_revision:
            return int(metrics["full_revision"])

        has_timed_out = time.monotonic() > deadline
        has_new_failure = metrics.get("failures_total", 0) > earlier_failures
        if metrics.get("full_running"):
            deadline = time.monotonic() + PATIENCE_S
        elif has_timed_out or has_new_failure:
            # The leader reports a failure's message separately from the counter, perhaps only in a later poll.
            message = _leader_failure_message(survey)
            if message or has_timed_out:
                raise BackupError(printable(message) or "no backup has started; `raftkv doctor` may say why")
        time.sleep(POLL_INTERVAL_S)


def _leader_failure_message(survey: Survey) -> str:
    """Return why the leader's backups fail, or "" if it reports no failure."""
    findings = survey.statuses.get(survey.leader or "", {}).get("findings", ())
    return next((finding["summary"] for finding in findings if finding["check"] == "backup_failed"), "")


def _leader_metrics(survey: Survey) -> dict[str, float]:
    """Return the metrics of the leader's backup service; empty during an election."""
    status = survey.statuses.get(survey.leader or "")
    if not status:
        return {}
    figures = status["figures"].get("services", {}).get(BACKUP.name)
    if figures is None:
        raise BackupError(
            f"the leader {survey.leader} does not run the service `backup`; `raftkv init FOLDER --backup ADDRESS` "
            "sets it up, and `raftkv backup FILE` makes one backup without it"
        )
    return dict(figures)
