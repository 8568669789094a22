"""`raftkv jobs`: lists Celery beat and APScheduler jobs from their stored JSON summaries, without unpickling."""

from __future__ import annotations

import json
import os
from datetime import datetime
from functools import cache
from typing import Annotated

import typer

from raftkv_client.cli.connection_options import Connect, Json, client_command
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_table, progress
from raftkv_client.contrib.job_record_parsing import read_election, read_summary
from raftkv_client.errors import Forbidden, InvalidRequest

__all__ = ["jobs"]


@client_command
def jobs(
    connect: Connect,
    prefix: Annotated[str, typer.Argument(help="Only keys that begin with this.")] = "",
    *,
    as_json: Json = False,
) -> None:
    """List scheduled jobs, with their last and next run and their leader.

    These are the jobs of Celery beat and APScheduler. It reads every value of
    the prefix, so give one in a large store. Nothing is unpickled.
    """

    @cache
    def leader_of(election: str) -> str | None:
        try:
            return db.leader(election) if election else None
        except (Forbidden, InvalidRequest):
            # The job is still listed if its election has an invalid name, or the user may not read it.
            return None

    with connect(if_missing=IfMissing.READ_EMPTY) as db, progress("reading", is_shown=not as_json):
        found = []
        for entry in db.range(os.fsencode(prefix)):
            job = read_summary(entry.value)
            if job:
                election = read_election(entry.key, entry.value)
                found.append((entry.key, job, leader_of(election)))

    if as_json:
        rows = [{"key": key, **job._asdict(), "leader": leader} for key, job, leader in found]
        typer.echo(json.dumps(rows, indent=2, default=datetime.isoformat))
    elif found:
        cells = []
        for key, job, leader in found:
            next_run = "paused" if job.paused else _format_time(job.next_run)
            cells.append((key, _format_time(job.last_run), next_run, leader or "-", str(job.schedule or "-")))
        print_table(cells, ("job", "last run (UTC)", "next run (UTC)", "leader", "schedule"))
    else:
        typer.echo("no jobs of Celery beat or APScheduler")


def _format_time(time: datetime | None) -> str:
    return f"{time:%Y-%m-%d %H:%M:%S}" if time else "-"
