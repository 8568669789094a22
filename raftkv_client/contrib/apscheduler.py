"""A job store for APScheduler 3 that any number of processes share, while one of them runs the jobs.

    scheduler = BackgroundScheduler(jobstores={"default": JobStore("shop/jobs/")})

APScheduler starts a job first and records that afterwards, so a takeover in between would repeat it. This store
records each run in `get_due_jobs`, behind the leader's fencing token, and ignores the scheduler's own record.
A key's value is the time of the job's next run, a newline, and the pickled job.
"""

from __future__ import annotations

import math
import pickle
from copy import copy
from datetime import datetime, timezone
from time import time
from typing import Any, Final, NamedTuple

from apscheduler.events import EVENT_SCHEDULER_PAUSED
from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
from apscheduler.schedulers.base import STATE_RUNNING
from apscheduler.triggers.interval import IntervalTrigger

from raftkv_client.client import Client
from raftkv_client.contrib.leadership import POLL_INTERVAL_S, Leadership, log
from raftkv_client.errors import ClientError, PreconditionFailed
from raftkv_client.transactions import compare, delete, put
from raftkv_client.values import Entry, Seconds
from raftkv_client.view import View

__all__ = ["JobStore"]

_SKIP_S: Final = 10.0
"""How long the leader leaves a value alone that it has replaced, or cannot load."""


class _Stored(NamedTuple):
    next_run_s: float
    value: bytes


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
        self._recorded: dict[str, Job] = {}
        """The jobs that `get_due_jobs` has just returned."""
        self._looked_up: tuple[Job, datetime | None] | None = None
        self._conflicting: Job | None = None

    def __repr__(self) -> str:
        return f"JobStore({self._prefix!r}, {self._client!r})"

    def start(self, scheduler: Any, alias: str) -> None:
        super().start(scheduler, alias)
        scheduler.add_listener(self._step_down, EVENT_SCHEDULER_PAUSED)

    def shutdown(self) -> None:
        self._scheduler.remove_listener(self._step_down)
        self._step_down()

    def _step_down(self, _event: object = None) -> None:
        with self._scheduler._jobstores_lock:  # a pause comes from any thread
            self._leadership.resign()
            view, self._view = self._view, None
        if view is not None:
            view.close()

    # ---------------------------------------------------------------- what the scheduler's loop calls

    def get_due_jobs(self, now: datetime) -> list[Job]:
        """Record the runs that are due, and return their jobs; none unless this process leads."""
        self._recorded = {}
        try:
            if self._scheduler.state != STATE_RUNNING or self._leadership.poll() is None:
                self._step_down()
            elif self._view is None:
                self._view = self._client.view(self._prefix, decode=_decode)
                self._view.on_change(lambda _names: self._scheduler.wakeup())
            for name, stored in sorted(self._waiting().items(), key=lambda item: item[1].next_run_s):
                if stored.next_run_s <= now.timestamp():
                    self._record_run(name, stored, now)
        except ClientError as error:
            log.warning("no jobs of %r start for now: %s", self._prefix, error)
            self._step_down()
        return list(self._recorded.values())

    def get_next_run_time(self) -> datetime:
        """Return when the scheduler must ask again: at the next run, and often enough to take over."""
        self._recorded = {}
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

    def _record_run(self, name: str, stored: _Stored, now: datetime) -> None:
        key = self._prefix + name
        job = self._load(key, stored.value)
        self._skipped[name] = stored, time() + _SKIP_S
        if job is None:
            return
        try:
            following = copy(job)
            while following.next_run_time and following.next_run_time.timestamp() <= now.timestamp():
                following.next_run_time = job.trigger.get_next_fire_time(following.next_run_time, now)
            change = put(key, _encode(following)) if following.next_run_time else delete(key)
        except Exception:  # noqa: BLE001 - a trigger may raise anything, and the runs recorded so far must start
            log.exception("the next run of the job %r is unknown, so it does not start", key)
            return
        if self._leadership.write([change], [compare(key, "value", "=", stored.value)]):
            self._recorded[job.id] = job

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
        if self._recorded.get(job.id) is job:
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
        if self._recorded.pop(job_id, None) is None and not self._client.delete(self._prefix + job_id):
            raise JobLookupError(job_id)

    def remove_all_jobs(self) -> None:
        self._client.delete_range(self._prefix)

    def _load(self, key: str, value: bytes) -> Job | None:
        """Return the job, or log why that fails. It stays in the store: a newer program may know it."""
        job = Job.__new__(Job)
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
    if parts := getattr(trigger, "triggers", None):
        return type(trigger), [*map(_rule, parts)], trigger.jitter
    return repr(trigger)
