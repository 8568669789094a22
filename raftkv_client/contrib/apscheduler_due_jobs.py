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
_OFFERS_HEADER: Final = b"inf\n"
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
        self._skipped_until: dict[str, float] = {}
        """The due jobs that this process cannot run, each with the time of the next try."""
        self._published_offers: list[str] | None = None
        """None if the list in the store must be read again."""
        self._may_have_more_due = False

    def take_due(self, now: datetime) -> Iterator[DueJob]:
        """Yield due jobs, recording each run just before it is yielded, so that an interruption loses at most one
        run.
        """
        jobs = self._take_due(now)
        while True:
            # This block must not include the `yield`, or the jobs would inherit the context.
            with background_work(self._leadership.has_reached_store):
                job = next(jobs, None)
            if job is None:
                return
            yield job

    def _take_due(self, now: datetime) -> Iterator[DueJob]:
        """Yield the jobs that this process must run now. After any error, it steps down as the leader.

        The elected leader takes all due jobs that it can run. The other processes take those that it offers to them.
        """
        # This stays true if the caller stops iterating early, which makes the scheduler poll again at once.
        self._may_have_more_due = True
        try:
            previous_term = self._leadership.term
            has_leadership_changed = self._leadership.poll() is not previous_term
            if has_leadership_changed:
                self._drop_term_state()

            is_leader = self._leadership.term is not None
            if is_leader:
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

        self._may_have_more_due = False

    def next_turn_s(self) -> float:
        """Return when to poll again: at the next run, and often enough to take over from a failed leader."""
        if self._may_have_more_due:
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
        self._drop_term_state()
        self._may_have_more_due = False

    def _drop_term_state(self) -> None:
        timetable = self._timetable
        self._timetable = None
        self._skipped_until = {}
        if timetable is not None:
            timetable.view.close()

    def _lead(self, now: datetime) -> Iterator[DueJob]:
        """As the leader, claim and yield each due job, and offer to other processes those that cannot run here."""
        if self._timetable is None:
            # A new term has begun. None makes `_publish_offers` compare with the list in the store.
            self._timetable = Timetable(self._client.view(self._prefix, decode=self._read_next_run_s), self._wake)
            self._published_offers = None

        timetable = self._timetable
        now_s = now.timestamp()
        self._future_runs.warn(time(), self._read_last_runs())
        # The offers are also published before the loop, which a busy leader may never finish.
        self._publish_offers(timetable, now_s)
        while True:
            due_s, name = timetable.first()
            if due_s > now_s:
                break

            if name in self._skipped_until:
                # No process has taken this offered job. Check the stored list again, as it may have been deleted.
                self._published_offers = None
            job = self._claim_due_runs(name, now)
            # Postpone the job in memory, or this loop would repeat it until its new run time arrives from the store.
            timetable.move(name, self._skipped_until.get(name, now_s + POLL_INTERVAL_S))
            if job is not None:
                yield job

        self._publish_offers(timetable, now_s)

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

    def _publish_offers(self, timetable: Timetable, now_s: float) -> None:
        """Publish the due jobs that this leader cannot run, so that other processes can claim them."""
        next_runs = {name: timetable.view.get(name, math.inf) for name in self._skipped_until}
        still_due = {name: due_s for name, due_s in next_runs.items() if due_s <= now_s}
        # The other jobs were run elsewhere, paused or removed.
        self._skipped_until = {name: self._skipped_until[name] for name in still_due}

        oldest_first = sorted(still_due, key=lambda name: (still_due[name], name))
        offers = oldest_first[-_OFFERS_MAX:]
        if offers == self._published_offers:
            return
        try:
            self._store_offers(offers)
            self._published_offers = offers
        except ClientError as error:
            log.error("jobs of %r cannot be handed over to other processes: %s", self._prefix, error)

    def _store_offers(self, names: list[str]) -> None:
        """Write the list of offered jobs if it has changed. Its key is the bare prefix, as no job has an empty id."""
        listing = _OFFERS_HEADER + json.dumps(names).encode() if names else None
        stored = self._client.get(self._prefix)
        if listing != (stored.value if stored else None):
            self._leadership.write([put(self._prefix, listing) if listing else delete(self._prefix)])

    def _take_offers(self, now: datetime) -> Iterator[DueJob]:
        """Claim and yield the due jobs that the leader cannot run, and has listed for other processes."""
        offered_names = self._read_offers()
        # A job that this process failed to run is skipped for a while, and then tried again.
        self._skipped_until = {
            name: until_s for name, until_s in self._skipped_until.items() if now.timestamp() < until_s
        }
        for name in offered_names:
            if name in self._skipped_until:
                continue
            job = self._claim_due_runs(name, now)
            if job:
                yield job

    def _read_offers(self) -> list[str]:
        """Return the names of the jobs that the leader offers. Raises ClientError if the stored list is invalid."""
        listing = self._client.get(self._prefix)
        try:
            return [*map(str, json.loads(listing.value.removeprefix(_OFFERS_HEADER)))] if listing else []
        except (TypeError, ValueError):
            raise ClientError(f"the key {self._prefix!r} is not a list of jobs; delete it") from None

    def _claim_due_runs(self, name: str, now: datetime) -> DueJob | None:
        """Record a job's due runs in the store and return the job, or None if it must not start.

        A failure that affects only this job makes this process skip it for a while. Others raise ClientError.
        """
        key = self._prefix + name
        self._skipped_until.pop(name, None)
        entry = self._client.get(key)
        if entry is None:
            return None

        try:
            job = self._load(entry)
            if job:
                return self._record_due_runs(job, entry, now)
        except InvalidRequest as error:
            log.error("the store refuses to record the run of the job %r, so it does not start: %s", key, error)
        except OutcomeUnknown as error:
            log.error(
                "a run of the job %r may be lost: it did not start, but may be recorded as started: %s", key, error
            )
            # A proxy may keep failing for this job's record alone, which must not stop the other jobs.
            is_permanent_proxy_error = error.code == "foreign_answer" and not error.retryable
            if not is_permanent_proxy_error:
                raise
        except ClientError:
            raise
        except Exception:  # noqa: BLE001 - a trigger may raise anything, and the other jobs must start
            log.exception("the next run of the job %r is unknown, so it does not start", key)

        self._skipped_until[name] = now.timestamp() + _SKIP_S
        return None

    def _record_due_runs(self, job: DueJob, entry: Entry, now: datetime) -> DueJob | None:
        """Move a stored job's next run time past `now`, and return the job with the `run_times` that were due.

        Returns None if no run is due, if another process has changed the job first, or if leadership was lost.
        """
        advanced_job = copy(job)
        job.run_times = []
        while next_run_s(advanced_job) <= now.timestamp():
            job.run_times.append(advanced_job.next_run_time)
            advanced_job.next_run_time = _following_run_time(advanced_job, now)

        if not job.run_times:
            return None

        has_further_runs = bool(advanced_job.next_run_time)
        change = put(entry.key, encode(advanced_job, last_run=now)) if has_further_runs else delete(entry.key)
        # A process that takes an offered job is not the leader, and relies on the revision check alone.
        term = self._leadership.term
        still_leader = [term.fence] if term else []
        job_is_unchanged = compare(entry.key, "mod_revision", "=", entry.revision)
        result = self._client.txn([*still_leader, job_is_unchanged], [change])

        # `give_back` needs these to undo the write if the job never starts. A deleted key has revision 0.
        job.replaced = entry
        job.revision = result.revision if has_further_runs else 0
        return job if result.succeeded else None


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
