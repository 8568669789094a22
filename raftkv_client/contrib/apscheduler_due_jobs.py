"""Finds APScheduler's due jobs, and records each run before it starts. DESIGN.md has the reasons."""

from __future__ import annotations

import json
import math
import pickle
from collections.abc import Callable, Iterator
from copy import copy
from datetime import datetime
from time import time
from typing import Any, Final

from apscheduler.job import Job

from raftkv_client.client import Client
from raftkv_client.connections.local import background_work
from raftkv_client.connections.request_log import OutageLog
from raftkv_client.contrib.apscheduler_queue import Timetable
from raftkv_client.contrib.future_date_warning import FutureRuns
from raftkv_client.contrib.job_record_parsing import read_next_run_s, read_summary
from raftkv_client.contrib.leadership import POLL_INTERVAL_S, Leadership, log
from raftkv_client.errors import ClientError, InvalidRequest, OutcomeUnknown
from raftkv_client.transactions import compare, delete, put
from raftkv_client.values import Entry, Seconds

__all__ = ["DueJob", "Runs", "encode", "next_run_s"]

_SKIP_S: Final = 10.0
"""How long a process skips a job that it cannot run."""
_OFFERS_MAX: Final = 1_000
_NEVER: Final = b"inf\n"
"""The first line of the list of offered jobs, so that a leader of any release treats that key as a paused job."""


class DueJob(Job):  # type: ignore[misc]  # APScheduler has no types
    """A job with the run times that were recorded in the store. With jitter, its trigger would not reproduce them."""

    run_times: list[datetime]
    replaced: Entry
    revision: int
    """The revision of the recording write; 0 if it deleted the key."""

    def _get_run_times(self, _now: datetime) -> list[datetime]:
        return self.run_times


class Runs:
    """Claims due job runs for this process. The leader claims all jobs it can load, and offers the rest to others.

    For one thread at a time. `load` returns None for a job that this process cannot run.
    """

    def __init__(
        self, client: Client, prefix: str, ttl: Seconds, load: Callable[[Entry], Any], wake: Callable[[], None]
    ) -> None:
        self._client = client
        self._prefix = prefix
        self._load = load
        self._wake = wake
        self._leadership = Leadership(client, prefix, ttl)
        self._outage_log = OutageLog()
        self._future_runs = FutureRuns("add the job again; or, to keep the job, call `scheduler.resume_job` instead")
        self._timetable: Timetable | None = None
        self._unrunnable: dict[str, float] = {}
        """The due jobs that this process cannot run, each with the time of the next try."""
        self._offered: list[str] | None = None
        """None if the list in the store must be read again."""
        self._has_more = False

    def take_due(self, now: datetime) -> Iterator[DueJob]:
        """Yield due jobs, recording each run just before it is yielded, so that an interruption loses at most one
        run.
        """
        jobs = self._take_due(now)
        while True:
            with background_work(self._leadership.has_reached_store):  # not around `yield`: jobs would inherit it
                job = next(jobs, None)
            if job is None:
                return
            yield job

    def _take_due(self, now: datetime) -> Iterator[DueJob]:
        """Yield the jobs that this process shall run now: as the leader, or from those that the leader offers."""
        self._has_more = True
        try:
            previous_term = self._leadership.term
            if self._leadership.poll() is not previous_term:
                self._forget()

            if self._leadership.term:
                yield from self._lead(now)
            else:
                yield from self._take_offers(now)
            self._outage_log.note_success("jobs of %r can start again", self._prefix)
        except ClientError as error:
            self._outage_log.note_failure("no jobs of %r start for now: %s", self._prefix, error)
            self.step_down()
        except Exception:  # noqa: BLE001 - it would end the scheduler's thread
            log.exception("unexpected error in the scheduler of %r; no jobs start for now", self._prefix)
            self.step_down()

        self._has_more = False

    def next_turn_s(self) -> float:
        """Return when to poll again: at the next run, and often enough to take over from a failed leader."""
        if self._has_more:
            return time()
        return min(time() + POLL_INTERVAL_S, self._timetable.first()[0] if self._timetable else math.inf)

    def give_back(self, job: DueJob) -> None:
        """Make a job due again whose run was recorded but never started, unless the job has changed since."""
        try:
            with background_work():
                self._client.put(job.replaced.key, job.replaced.value, if_revision=job.revision)
        except ClientError as error:
            log.error("a run of the job %r may be lost, as its scheduler stopped: %s", job.replaced.key, error)

    def step_down(self) -> None:
        self._leadership.resign()
        self._forget()
        self._has_more = False

    def _forget(self) -> None:
        timetable = self._timetable
        self._timetable = None
        self._unrunnable = {}
        if timetable is not None:
            timetable.view.close()

    def _lead(self, now: datetime) -> Iterator[DueJob]:
        """Claim and yield each job that is due, and offer to other processes those that cannot run here."""
        if self._timetable is None:
            self._timetable = Timetable(self._client.view(self._prefix, decode=self._read_next_run_s), self._wake)
            self._offered = None

        timetable = self._timetable
        now_s = now.timestamp()
        self._future_runs.warn(time(), self._read_last_runs())
        self._offer(timetable, now_s)  # here too, as a busy leader may never finish the loop
        while True:
            due_s, name = timetable.first()
            if due_s > now_s:
                break

            if name in self._unrunnable:  # no worker took the job; a revert or a delete may have removed the offer
                self._offered = None
            job = self._record(name, now)
            timetable.move(name, self._unrunnable.get(name, now_s + POLL_INTERVAL_S))
            if job is not None:
                yield job

        self._offer(timetable, now_s)

    def _read_next_run_s(self, value: bytes) -> float:
        summary = read_summary(value)
        if summary and summary.last_run:
            self._future_runs.note(summary.last_run)
        return read_next_run_s(value)

    def _read_last_runs(self) -> Iterator[tuple[str, datetime]]:
        for entry in self._client.range(self._prefix):
            summary = read_summary(entry.value)
            if summary and summary.last_run:
                yield entry.key, summary.last_run

    def _offer(self, timetable: Timetable, now_s: float) -> None:
        """Publish the due jobs that this leader cannot run, so that other processes can claim them.

        The list is stored under the bare prefix, as no job has an empty id.
        """
        next_runs = {name: timetable.view.get(name, math.inf) for name in self._unrunnable}
        due = {name: due_s for name, due_s in next_runs.items() if due_s <= now_s}
        self._unrunnable = {name: self._unrunnable[name] for name in due}
        names = sorted(due, key=lambda name: (due[name], name))[-_OFFERS_MAX:]
        if names != self._offered:
            listing = _NEVER + json.dumps(names).encode() if names else None
            try:
                stored = self._client.get(self._prefix)
                if listing != (stored.value if stored else None):
                    self._leadership.write([put(self._prefix, listing) if listing else delete(self._prefix)])
                self._offered = names
            except ClientError as error:
                log.error("jobs of %r cannot be handed over to other processes: %s", self._prefix, error)

    def _take_offers(self, now: datetime) -> Iterator[DueJob]:
        """Claim and yield the due jobs that the leader cannot run, and has listed for other processes."""
        listing = self._client.get(self._prefix)
        try:
            names = [*map(str, json.loads(listing.value.removeprefix(_NEVER)))] if listing else []
        except (TypeError, ValueError):
            raise ClientError(f"the key {self._prefix!r} is not a list of jobs; delete it") from None

        self._unrunnable = {name: until_s for name, until_s in self._unrunnable.items() if now.timestamp() < until_s}
        for name in names:
            if name in self._unrunnable:
                continue
            job = self._record(name, now)
            if job:
                yield job

    def _record(self, name: str, now: datetime) -> DueJob | None:
        """Record a job's due runs in the store and return the job, or None if it must not start.

        Raises RequestError.
        """
        key = self._prefix + name
        self._unrunnable.pop(name, None)
        entry = self._client.get(key)
        if entry is None:
            return None

        try:
            job = self._load(entry)
            if job:
                return self._advance(job, entry, now)
        except InvalidRequest as error:
            log.error("the store refuses to record the run of the job %r, so it does not start: %s", key, error)
        except OutcomeUnknown as error:
            log.error(
                "a run of the job %r may be lost: it did not start, but may be recorded as started: %s", key, error
            )
            if error.retryable or error.code != "foreign_answer":  # otherwise a proxy may fail only this job's record
                raise
        except ClientError:
            raise
        except Exception:  # noqa: BLE001 - a trigger may raise anything, and the other jobs must start
            log.exception("the next run of the job %r is unknown, so it does not start", key)

        self._unrunnable[name] = now.timestamp() + _SKIP_S
        return None

    def _advance(self, job: DueJob, entry: Entry, now: datetime) -> DueJob | None:
        """Store the job's next run time. Returns the job with its due run times, unless another process was first."""
        following = copy(job)
        job.run_times = []
        while next_run_s(following) <= now.timestamp():
            job.run_times.append(following.next_run_time)
            following.next_run_time = _following_run_time(following, now)

        if not job.run_times:
            return None

        change = put(entry.key, encode(following, now)) if following.next_run_time else delete(entry.key)
        term = self._leadership.term
        fences = [term.fence] if term else []
        done = self._client.txn([*fences, compare(entry.key, "mod_revision", "=", entry.revision)], [change])

        job.replaced = entry
        job.revision = done.revision if following.next_run_time else 0
        return job if done.succeeded else None


def _following_run_time(job: Job, now: datetime) -> Any:
    """Return the run time after the job's next one, or None. Raises ValueError if the trigger does not advance."""
    try:
        later = job.trigger.get_next_fire_time(job.next_run_time, now)
    except SystemExit as error:
        raise ValueError("the job's trigger called sys.exit") from error
    if later and later.timestamp() <= next_run_s(job):
        raise ValueError("the job's trigger returns no later run time")
    return later


def next_run_s(job: Job) -> float:
    return float(job.next_run_time.timestamp()) if job.next_run_time else math.inf


def encode(job: Job, last_run: datetime | None = None) -> bytes:
    """Serialize a job for the store: its next run time, the pickled job and a JSON summary (job_record_parsing.py).

    The summary leaves out the job's arguments, which may be secrets.
    """
    summary = json.dumps({"schedule": str(job.trigger), "last_run_at": last_run and last_run.isoformat()})
    return b"\n".join([str(next_run_s(job)).encode(), pickle.dumps(job.__getstate__(), 5), summary.encode()])
