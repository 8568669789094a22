"""The `raftkv backups` commands. All but `now` read the target directly, and so work without a cluster."""

# ruff: noqa: PLC0415 - `now` and the help work without the extra's libraries

from __future__ import annotations

import signal
import sys
import time
from datetime import datetime, timezone
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

from raftkv_backup import cli_operations, verify_and_revert
from raftkv_backup.errors import BackupError, Damaged
from raftkv_backup.plugin import BACKUP, REQUEST_KEY
from raftkv_client import Forbidden, OutcomeUnknown, Overloaded, RequestError, Unavailable
from raftkv_client.cli.plugins import (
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

    opened = Target(_required(target, "--target"), credentials_file)
    found = [(each, *describe_fulls(opened, each)) for each in read_epochs(opened, epoch or "")]
    if as_json:
        names = ("id", "cluster", "oldest", "newest", "revision")
        epochs = [
            {**{name: getattr(each, name) for name in names}, "backups": rows, "faults": faults}
            for each, rows, faults in found
        ]
        print_result(msgspec.to_builtins(epochs), "", as_json=True)
        return

    for number, (each, rows, faults) in enumerate(found):
        typer.echo(f"{chr(10) if number else ''}{each}")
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
    --max-age, by default five minutes, or if the cluster refuses the token. If no cluster responds, --max-age limits
    the age of the newest backup.
    """
    from raftkv_server.backups import scratch_folder, verify_backup

    if file and (at or epoch):
        raise ConfigError("a backup file holds a single point in time; leave out --at and --epoch")
    if at and max_age:
        raise ConfigError("--max-age cannot be combined with --at")

    due_s = max(0.0, time.time() - parse_duration(max_age or MAX_AGE))
    own_epoch = "" if file or epoch else _ask_epoch_of_cluster(connect, context, may_skip=bool(at or max_age))
    choose = partial(verify_and_revert.choose_own, own_epoch, at) if own_epoch else cli_operations.ask_epoch
    with scratch_folder() as folder:
        restored = Path(folder, "restored")
        restored.mkdir()
        if file:
            found = verify_backup(file, restored)
            facts = {}
            about = f"{printable(str(file))}: revision {found.revision}, {found.keys:,} keys"
        else:
            fetched = _fetch(
                Path(folder, "backup"), target, key_file, credentials_file, at=at, epoch=epoch, choose=choose
            )
            from raftkv_backup.restore import check_position

            found = verify_backup(Path(folder, "backup"), restored)
            check_position(found, fetched.position)
            facts = _facts(fetched)
            about = str(fetched)

    if own_epoch and not at:
        with connect() as db:
            verify_and_revert.check_current(db, fetched, datetime.fromtimestamp(due_s, timezone.utc))
    elif max_age and found.complete_s < due_s:
        raise BackupError(f"{about} is older than {max_age}; check that backups are still made")
    elif max_age and found.complete_s > time.time() + parse_duration(max_age):
        raise BackupError(f"{about} is dated in the future, so its age is unknown; check the clocks")

    facts = {
        "epoch": found.epoch,
        **facts,
        "revision": found.revision,
        "keys": found.keys,
        "digest": found.keys_digest,
    }
    print_result(facts, f"verified {about}, digest {found.keys_digest}", as_json=as_json)
    if facts.get("faults"):
        raise Damaged("this point in time can be restored, but other backup objects are damaged or missing")

    if target and key_file and not file:
        for name in cli_operations.find_archived(target, fetched.epoch, credentials_file):
            typer.echo(f"warning: the backup {name} is archived; retrieve it before a restore of its time", err=True)
        for summary in cli_operations.find_unreadable(
            target, fetched.epoch.cluster, key_file, credentials_file
        ).values():
            typer.echo(printable(f"warning: {summary}. {verify_and_revert.FIND_KEY}"), err=True)


def _ask_epoch_of_cluster(connect: Connect, context: typer.Context, *, may_skip: bool) -> str:
    """Return the id of the running cluster's Raft log (epoch), which also names its backup series.

    Returns "" if no URL was given, or the cluster does not respond or has no quorum. Raises ClientError for any other
    error, such as a refused token or certificate: it would recur every night, and hide that the backups have stopped.

    With `may_skip`, the caller checks the backup's age or time by itself, so a valid token need not read any key.
    """
    source = context.get_parameter_source("url")
    if source and source.name != "DEFAULT":
        try:
            with connect() as db:
                db.txn()  # needs a quorum
                return str(ask_node(db).own["history_id"])
        except RequestError as error:
            is_forbidden = isinstance(error, Forbidden)
            if is_forbidden and not may_skip:
                remedy = "let that user read some key, or pass --max-age to check only the age of the newest backup"
                raise ConfigError(f"the backups cannot be compared with the cluster: {error}; {remedy}") from error
            if not (is_forbidden or _is_outage(error)):
                raise
            typer.echo(printable(f"warning: the backups are not compared with the cluster: {error}"), err=True)

    return ""


def _is_outage(error: RequestError) -> bool:
    is_refusal = isinstance(error, Overloaded) or error.code == "issuer_keys_missing"  # a rate limit, an unknown JWT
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
        figures = _leader_metrics(ask_node(db, needs_right=True))
        failures = figures.get("failures_total", 0)
        revision = db.put(REQUEST_KEY, b"")
        db.delete(REQUEST_KEY)

        deadline = time.monotonic() + PATIENCE_S
        while True:
            survey = ask_node(db)
            figures = _leader_metrics(survey)
            if figures.get("full_revision", 0) > revision:
                break

            is_late = time.monotonic() > deadline
            if figures.get("full_running"):
                deadline = time.monotonic() + PATIENCE_S
            elif is_late or figures.get("failures_total", 0) > failures:
                findings = survey.statuses.get(survey.leader or "", {}).get("findings", ())
                why = next((each["summary"] for each in findings if each["check"] == "backup_failed"), "")
                if why or is_late:
                    raise BackupError(printable(why) or "no backup has started; `raftkv doctor` may say why")
            time.sleep(POLL_INTERVAL_S)

    revision = int(figures["full_revision"])
    print_result({"revision": revision}, f"a full backup at revision {revision} is uploaded", as_json=as_json)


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
