"""The options `--revision` and `--at`, with which commands read an older state, and the times that they accept."""

from __future__ import annotations

import re
from datetime import datetime, timedelta, timezone
from typing import Annotated, Final

import typer

from raftkv_client.cli.durations import seconds_in
from raftkv_client.client import Client
from raftkv_client.errors import InvalidRequest

__all__ = ["At", "Revision", "format_time", "parse_time", "resolve_revision"]

Revision = Annotated[
    int | None, typer.Option("--revision", help="Read as of this older revision.", show_default=False)
]
At = Annotated[
    str | None,
    typer.Option(
        "--at", help='Read as of this time: "10 min ago", "14:05" or "2030-01-31 14:05".', show_default=False
    ),
]

_DATE: Final = (
    r"(?P<date>[0-9]{4}-[0-9]{2}-[0-9]{2}|yesterday|today)?[t ]?"
    r"(?:(?P<clock>[0-9]{1,2}:[0-9]{2})(?P<second>:[0-9]{2}(?:\.[0-9]+)?)? ?(?P<zone>z|utc|[+-][0-9]{2}:?[0-9]{2})?)?"
)


def resolve_revision(client: Client, revision: int | None, at: str | None) -> int | None:
    """Resolve --revision or --at to a revision; None means the newest. For --at, also print it on standard error."""
    if at is None:
        return revision
    if revision is not None:
        raise InvalidRequest("give either --revision or --at, not both")
    time = parse_time(at, datetime.now(timezone.utc))
    revision = client.revision_at(time)
    typer.echo(f"{format_time(time)} is revision {revision}", err=True)
    return revision


def format_time(time: datetime) -> str:
    """Format a time in the local zone, in a form that `parse_time` reads."""
    return time.astimezone().isoformat(" ", "seconds")


def parse_time(text: str, now: datetime) -> datetime:
    """Parse a time such as "10 min ago" or "14:05", which is local unless it has a zone. Raises InvalidRequest."""
    words = " ".join(text.lower().split())
    try:
        if words == "now":
            # The extra second keeps this time from being in the past when the request reaches the node.
            time = now + timedelta(seconds=1)
        elif words.endswith("ago"):
            time = now - timedelta(seconds=seconds_in(words.removesuffix("ago")))
        else:
            time = _parse_date(words, now)
        time = time.astimezone()
    except (ValueError, OverflowError):
        raise InvalidRequest(
            f'{text!r} is not a time; write it like "10 min ago", "14:05", "yesterday 18:00", '
            '"2030-01-31 14:05:30" or "2030-01-31T13:05:30Z"'
        ) from None

    # The user may have copied the time from a node whose clock is a little ahead.
    tolerated_clock_skew = timedelta(minutes=1)
    if time.replace(microsecond=0) > now + tolerated_clock_skew:
        raise InvalidRequest(f"{format_time(time)} is in the future; give an earlier time, with its date")
    return time


def _parse_date(words: str, now: datetime) -> datetime:
    """Parse a date, a time of today, or both.

    Whole seconds mean the end of that second, so that a time copied from `raftkv history` includes its version.
    Raises ValueError.
    """
    found = re.fullmatch(_DATE, words)
    if found is None or not (found["date"] or found["clock"]):
        raise ValueError(words)

    # Before Python 3.11, `fromisoformat` needs fixed widths: HH:MM:SS.ffffff+HH:MM.
    second = found["second"] or ":00.0"
    second = f"{second:0<10.10}" if "." in second else f"{second}.999999"
    clock = f"{found['clock'] or '00:00':0>5}{second}"
    zone = {"z": "+00:00", "utc": "+00:00", None: ""}.get(found["zone"])
    # The zone is a numeric offset, with or without a colon.
    if zone is None:
        zone = f"{found['zone'][:3]}:{found['zone'][-2:]}"

    # Any date serves to parse the offset.
    tzinfo = datetime.fromisoformat(f"2000-01-01T00:00{zone}").tzinfo
    today = now.astimezone(tzinfo).date()
    date = {None: today, "today": today, "yesterday": today - timedelta(days=1)}.get(found["date"], found["date"])
    return datetime.fromisoformat(f"{date}T{clock}{zone}")
