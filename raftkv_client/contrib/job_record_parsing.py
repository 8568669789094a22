"""Parses the job records of Celery beat and APScheduler, without importing these libraries or unpickling.

Celery beat's record is JSON. APScheduler's has three parts, with newlines between them: the time of the next run, the
pickled job, and a summary in JSON. An old record has no summary.
"""

from __future__ import annotations

import json
import math
import pickletools
import re
from contextlib import suppress
from datetime import datetime, timezone
from typing import Final, NamedTuple

__all__ = ["Summary", "read_election", "read_next_run_s", "read_summary"]

_PICKLED_JOB: Final = re.compile(rb"(inf|-?\d+\.\d+)\n\x80\x05")


class Summary(NamedTuple):
    """A scheduled job's details for display. A time is None if there is no such run, or it was not recorded."""

    scheduler: str
    schedule: str | None
    last_run: datetime | None
    next_run: datetime | None
    paused: bool = False


def read_next_run_s(value: bytes) -> float:
    """Return the next run of APScheduler's record; infinity if it is paused. Raises ValueError."""
    return float(value.partition(b"\n")[0])


def read_summary(value: bytes) -> Summary | None:
    """Parse a scheduler's job record. Returns None for other or malformed values, and for removed tasks."""
    try:
        if _PICKLED_JOB.match(value):
            return _read_apscheduler_summary(value)
        if value.startswith(b'{"last_run_at"'):
            return _read_celery_summary(value)
    except (KeyError, TypeError, ValueError, OverflowError, OSError):
        return None
    return None


def _read_apscheduler_summary(value: bytes) -> Summary:
    """Parse APScheduler's record: the next run time, the pickled job and, unless it is old, a line of JSON."""
    has_json_line = value.endswith(b"}")
    record = json.loads(value.rpartition(b"\n")[2]) if has_json_line else {}
    next_run_s = read_next_run_s(value)
    is_paused = next_run_s == math.inf
    next_run = None if is_paused else datetime.fromtimestamp(next_run_s, timezone.utc)
    return Summary(
        "apscheduler", record.get("schedule"), _time(record.get("last_run_at")), next_run, paused=is_paused
    )


def _read_celery_summary(value: bytes) -> Summary | None:
    """Parse Celery beat's JSON record. Returns None if the task was removed from the schedule."""
    record = json.loads(value)
    if "removed_s" in record:
        return None
    # Before a task's first run, `last_run_at` is only the time from which its schedule counts.
    last_run = _time(record["last_run_at"]) if record["total_run_count"] else None
    return Summary("celery", record.get("schedule"), last_run, _time(record.get("next_run_at")))


def read_election(key: str, value: bytes) -> str:
    """Return the name of the election that owns a job: the job's key without its name, which may contain slashes."""
    name = None
    head = _PICKLED_JOB.match(value)
    if head:
        texts = (text for _op, text, _at in pickletools.genops(value[head.end(1) + 1 :]) if isinstance(text, str))
        # A job with a corrupt pickle must be listed too.
        with suppress(ValueError):
            # `in` consumes the pickle's strings up to "id", so the next one is the job's id.
            name = next(texts, None) if "id" in texts else None
    else:
        name = json.loads(value).get("name")
    return key.removesuffix(f"/{name}") if key.endswith(f"/{name}") else key.rpartition("/")[0]


def _time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text).astimezone(timezone.utc)
