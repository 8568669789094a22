"""A job store for APScheduler 3 that any number of processes share, while one of them runs the jobs.

    scheduler = BackgroundScheduler(jobstores={"default": JobStore("shop/jobs/")})

APScheduler starts a job first and records that afterwards, so a takeover in between would repeat it. This store
records each run just before the scheduler gets it, behind the leader's fencing token, and ignores the scheduler's own
record.
A key's value is the time of the job's next run, a newline, and the pickled job.
"""

from __future__ import annotations

import math
import pickle
import threading
from collections.abc import Iterator
from contextlib import suppress
from copy import copy
from datetime import datetime, timezone
from time import monotonic, time
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from apscheduler.events import EVENT_SCHEDULER_PAUSED
from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.base import STATE_RUNNING
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.interval import IntervalTrigger

from raftkv_client.client import Client
from raftkv_client.contrib.leadership import POLL_INTERVAL_S, Leadership, log
from raftkv_client.errors import ClientError, InvalidRequest, PreconditionFailed
from raftkv_client.forks import call_after_fork
from raftkv_client.transactions import compare, delete, put
from raftkv_client.values import Entry, Seconds
from raftkv_client.view import View

__all__ = ["JobStore"]

_SKIP_S: Final = 10.0
"""How long the leader leaves a value alone that it has replaced, or cannot load."""
_TURN_S: Final = 0.2
"""How long the leader starts jobs before others get the scheduler's lock, or its event loop."""
_STARTED: Final[WeakSet[JobStore]] = WeakSet()


def _after_fork() -> None:
    """Leave the jobs to the parent. Its scheduler's thread, which the child lacks, may have held the lock."""
    for store in list(_STARTED):
        store._scheduler._jobstores_lock = store._scheduler._create_lock()
        store._step_down()


call_after_fork(_after_fork)


class _Stored(NamedTuple):
    next_run_s: float
    value: bytes


class _DueJob(Job):  # type: ignore[misc]  # APScheduler has no types
    """A job whose due runs are recorded. With jitter, its trigger would give other times when asked again."""

    run_times: list[datetime]

    def _get_run_times(self, _now: datetime) -> list[datetime]:
        return self.run_times


class JobStore(BaseJobStore):  # type: ignore[misc]  # APScheduler has no types
    """Keeps jobs under `prefix`, and elects the process that runs them. Whoever may write there can run code in it.

    client: by default one from RAFTKV_URL and the other variables.
    ttl: seconds until another process takes over from one that died.
    """

    def __init__(self, prefix: str, client: Client | None = None, *, ttl: Seconds = 10.0) -> None:
        self._prefix = prefix
        self._client = client or Client()
        self._leadership = Leadership(self._client, prefix, ttl)
        self._view: View[_Stored] | None = None
        """The leader's copy of the jobs, whose changes wake the scheduler."""
        self._skipped: dict[str, tuple[_Stored, float]] = {}
        self._recorded: Job | None = None
        """The job that the scheduler is starting."""
        self._scout: threading.Thread | None = None
        self._is_vacant = False
        self._looked_up: tuple[Job, datetime | None] | None = None
        self._conflicting: Job | None = None

    def __repr__(self) -> str:
        return f"JobStore({self._prefix!r}, {self._client!r})"

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        scheduler.add_listener(self._step_down, EVENT_SCHEDULER_PAUSED)
        _STARTED.add(self)

    def shutdown(self) -> None:
        _STARTED.discard(self)
        self._scheduler.remove_listener(self._step_down)
        self._step_down()

    def _step_down(self, _event: object = None) -> None:
        with self._scheduler._jobstores_lock:  # a pause comes from any thread
            self._leadership.resign()
            view, self._view = self._view, None
        if view is not None:
            view.close()

    # ---------------------------------------------------------------- what the scheduler's loop calls

    def get_due_jobs(self, now: datetime) -> Iterator[Job]:
        """Yield the jobs that are due; none unless this process leads. A run is recorded only when the scheduler has
        started the one before, so whatever ends the turn loses one at most."""
        try:
            if not (self._is_running() and self._may_lead() and self._leadership.poll()):
                self._step_down()
            elif self._view is None:
                self._view = self._client.view(self._prefix, decode=_decode)
                self._view.on_change(lambda _names: self._scheduler.wakeup())
            due = [item for item in self._waiting().items() if item[1].next_run_s <= now.timestamp()]
            until = monotonic() + _TURN_S
            for name, stored in sorted(due, key=lambda item: item[1].next_run_s):
                self._recorded = self._record_run(name, stored, now)
                if self._recorded is not None:
                    yield self._recorded
                if monotonic() > until or not self._is_running():
                    break
        except ClientError as error:
            log.warning("no jobs of %r start for now: %s", self._prefix, error)
            self._step_down()
        finally:
            self._recorded = None

    def _is_running(self) -> bool:
        """Whether a job can start. At exit, Python waits for running jobs, but executors take no new ones."""
        return self._scheduler.state == STATE_RUNNING and not getattr(threading, "_SHUTTING_DOWN", False)

    def _may_lead(self) -> bool:
        """Whether to try now. An event loop must not wait for a store that is down, so there a thread asks first."""
        term = self._leadership.term
        if not isinstance(self._scheduler, AsyncIOScheduler) or (term is not None and not term.lost):
            return True
        is_vacant, self._is_vacant = self._is_vacant, False
        if not (is_vacant or (self._scout and self._scout.is_alive())):
            self._scout = threading.Thread(target=self._look_for_vacancy, daemon=True)
            self._scout.start()
        return is_vacant

    def _look_for_vacancy(self) -> None:
        try:
            if self._leadership.is_vacant():
                self._is_vacant = True
                with suppress(AttributeError, RuntimeError):  # the scheduler or its loop has ended
                    self._scheduler.wakeup()
        except ClientError as error:
            log.warning("no jobs of %r start for now: %s", self._prefix, error)

    def get_next_run_time(self) -> datetime:
        """Return when the scheduler must ask again: at the next run, and often enough to take over."""
        times = (stored.next_run_s for stored in self._waiting().values())
        return datetime.fromtimestamp(min([time() + POLL_INTERVAL_S, *times]), timezone.utc)

    def _waiting(self) -> dict[str, _Stored]:
        view, now_s = self._view, time()
        jobs = {} if view is None else dict(view.snapshot())
        self._skipped = {
            name: (stored, until_s)
            for name, (stored, until_s) in self._skipped.items()
            if jobs.get(name) is stored and now_s < until_s
        }
        return {name: stored for name, stored in jobs.items() if name not in self._skipped}

    def _record_run(self, name: str, stored: _Stored, now: datetime) -> Job | None:
        """Return the job if its due runs are recorded. Raises RequestError if the store takes no record now."""
        key = self._prefix + name
        self._skipped[name] = stored, time() + _SKIP_S
        job = self._load(key, stored.value, _DueJob)
        if job is None:
            return None
        try:
            following, job.run_times = copy(job), []
            while _next_run_s(following) <= now.timestamp():
                job.run_times.append(following.next_run_time)
                following.next_run_time = job.trigger.get_next_fire_time(following.next_run_time, now)
            change = put(key, _encode(following)) if following.next_run_time else delete(key)
        except Exception:  # noqa: BLE001 - a trigger may raise anything, and the other jobs must start
            log.exception("the next run of the job %r is unknown, so it does not start", key)
            return None
        entry = self._client.get(key)  # for its revision: a large value does not fit into a transaction twice
        if entry is None or entry.value != stored.value:
            return None
        try:
            is_recorded = self._leadership.write([change], [compare(key, "mod_revision", "=", entry.revision)])
        except InvalidRequest as error:
            log.error("the store refuses the record of the job %r, so it does not start: %s", key, error)
            return None
        return job if is_recorded else None

    # ---------------------------------------------------------------- what any process calls

    def lookup_job(self, job_id: str) -> Job | None:
        entry = self._client.get(self._prefix + job_id)
        job = None if entry is None else self._load(entry.key, entry.value)
        self._looked_up = None if job is None else (job, job.next_run_time)
        return job

    def get_all_jobs(self) -> list[Job]:
        jobs = filter(None, (self._load(entry.key, entry.value) for entry in self._client.range(self._prefix)))
        return sorted(jobs, key=_next_run_s)

    def add_job(self, job: Job) -> None:
        try:
            self._client.put(self._prefix + job.id, _encode(job), if_revision=0)
        except PreconditionFailed:
            self._conflicting = job
            raise ConflictingIdError(job.id) from None

    def update_job(self, job: Job) -> None:
        if job is self._recorded:
            return
        while True:
            entry = self._client.get(self._prefix + job.id)
            if entry is None and job is not self._conflicting:
                raise JobLookupError(job.id)
            if entry is not None:
                self._keep_next_run(job, entry)
            try:
                self._client.put(self._prefix + job.id, _encode(job), if_revision=entry.revision if entry else 0)
            except PreconditionFailed:
                continue
            self._conflicting = self._looked_up = None
            return

    def _keep_next_run(self, job: Job, entry: Entry) -> None:
        """Give the job its stored next run, unless the caller means to move that. Otherwise a change that crosses a
        run would repeat it, and each process that starts with `replace_existing` would postpone or drop one."""
        stored = self._load(entry.key, entry.value)
        if stored is None:
            return
        is_replacing = job is self._conflicting
        if is_replacing:
            if _rule(job.trigger) == _rule(stored.trigger):
                job.next_run_time = stored.next_run_time
        elif self._looked_up and self._looked_up[0] is job and self._looked_up[1] == job.next_run_time:
            job.next_run_time = stored.next_run_time
            self._looked_up = job, job.next_run_time

    def remove_job(self, job_id: str) -> None:
        if self._recorded is not None and self._recorded.id == job_id:
            self._recorded = None
        elif not self._client.delete(self._prefix + job_id):
            raise JobLookupError(job_id)

    def remove_all_jobs(self) -> None:
        self._client.delete_range(self._prefix)

    def _load(self, key: str, value: bytes, kind: Any = Job) -> Job | None:
        """Return the job, or log why that fails. It stays in the store: a newer program may know it."""
        job = kind.__new__(kind)
        try:
            job.__setstate__(pickle.loads(value.partition(b"\n")[2]))  # noqa: S301 - as in APScheduler's own stores
        except Exception as error:  # noqa: BLE001 - importing the job's function may raise anything
            log.error("this process cannot load the job %r, and leaves it in the store: %r", key, error)
            return None
        job._scheduler, job._jobstore_alias = self._scheduler, self._alias
        return job


def _next_run_s(job: Job) -> float:
    return float(job.next_run_time.timestamp()) if job.next_run_time else math.inf


def _encode(job: Job) -> bytes:
    return f"{_next_run_s(job)}\n".encode() + pickle.dumps(job.__getstate__(), 5)


def _decode(value: bytes) -> _Stored:
    return _Stored(float(value.partition(b"\n")[0]), value)


def _rule(trigger: Any) -> object:
    """Return what decides a trigger's times. An interval's start is left out: by default it depends on the moment at
    which the trigger was made."""
    if isinstance(trigger, IntervalTrigger):
        return trigger.interval, trigger.end_date, trigger.jitter
    if isinstance(trigger, CalendarIntervalTrigger):
        return {**trigger.__getstate__(), "start_date": None}
    if parts := getattr(trigger, "triggers", None):
        return type(trigger), [*map(_rule, parts)], trigger.jitter
    return repr(trigger)
