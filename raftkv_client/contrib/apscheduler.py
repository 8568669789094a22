"""A job store for APScheduler 3 that any number of processes share, while one of them runs the jobs.

    scheduler = BackgroundScheduler(jobstores={"default": JobStore("shop/jobs/")})

APScheduler starts a job first and records that afterwards, so a takeover in between would repeat it. This store
records each run just before the scheduler gets it, in a write guarded by the leader's fencing token, and ignores the
scheduler's own record.
"""

from __future__ import annotations

import pickle
import re
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime, timezone
from functools import partial
from inspect import ismethod
from time import monotonic, time
from typing import Any, Final
from weakref import WeakSet

from apscheduler.events import EVENT_SCHEDULER_PAUSED
from apscheduler.job import Job
from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.base import STATE_RUNNING, STATE_STOPPED
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from raftkv_client.client import Client
from raftkv_client.connections.tracing import leave_trace
from raftkv_client.contrib.apscheduler_due_jobs import DueJob, Runs, encode, next_run_s
from raftkv_client.contrib.job_record_parsing import read_summary
from raftkv_client.contrib.leadership import POLL_INTERVAL_S, log
from raftkv_client.errors import PreconditionFailed
from raftkv_client.forks import call_after_fork
from raftkv_client.values import Entry, Seconds

__all__ = ["JobStore"]

_RANDOM_ID: Final = re.compile("[0-9a-f]{12}4[0-9a-f]{19}")
"""Matches the random id that APScheduler assigns to a job without an id."""
_TIME_SLICE_S: Final = 0.2
"""How long the leader may keep starting jobs before it releases the scheduler's lock for other threads."""
_STARTED: Final[WeakSet[JobStore]] = WeakSet()


def _after_fork() -> None:
    """In a forked child, stop running jobs, and replace the scheduler's lock, which a parent thread may have held."""
    for store in list(_STARTED):
        store._scheduler._jobstores_lock = store._scheduler._create_lock()
        store._runs.step_down()
        store._ready.clear()


call_after_fork(_after_fork)


class JobStore(BaseJobStore):  # type: ignore[misc]  # APScheduler has no types
    """Keeps jobs under `prefix`, and elects the process that runs them.

    Jobs are pickled, so write access to the prefix allows code execution in that process.

    client: by default one from RAFTKV_URL and the other variables.
    ttl: seconds until another process takes over from one that died.
    """

    def __init__(self, prefix: str, client: Client | None = None, *, ttl: Seconds = 10.0) -> None:
        self._prefix = prefix
        self._client = client or Client()
        self._runs = Runs(self._client, prefix, ttl, self._load_due, self._wake)
        self._recorded: Job | None = None
        """The job that the scheduler is starting."""
        self._thread: threading.Thread | None = None
        """The thread that records due runs if the scheduler runs on an event loop, which must not block."""
        self._woken = threading.Event()
        self._ready: deque[DueJob] = deque()
        """The due job whose run is recorded in the store, but has not started yet.

        The thread that pops the job must either start it or undo that record.
        """
        self._declared: Counter[str] = Counter()
        self._warned: set[str] = set()
        self._is_next_run_given = False
        self._looked_up: tuple[Job, datetime | None] | None = None
        self._conflicting: Job | None = None

    def __repr__(self) -> str:
        return f"JobStore({self._prefix!r}, {self._client!r})"

    def start(self, scheduler: Any, alias: str) -> None:
        if scheduler is not self._scheduler:
            scheduler._real_add_job = partial(self._on_add, scheduler._real_add_job)
        self._declared.clear()
        super().start(scheduler, alias)
        scheduler.add_listener(self._step_down, EVENT_SCHEDULER_PAUSED)
        _STARTED.add(self)

    def shutdown(self) -> None:
        _STARTED.discard(self)
        self._scheduler.remove_listener(self._step_down)
        self._step_down()

    def _step_down(self, _event: object = None) -> None:
        if self._thread is not None:
            self._woken.set()
            return
        with self._scheduler._jobstores_lock:  # a pause comes from any thread
            self._runs.step_down()

    # ---------------------------------------------------------------- called by the scheduler's loop

    def get_due_jobs(self, now: datetime) -> Iterator[Job]:
        """Yield the due jobs that this process is to start."""
        if not self._is_running():
            self._step_down()
            return

        until = monotonic() + _TIME_SLICE_S
        is_on_loop = isinstance(self._scheduler, AsyncIOScheduler)
        try:
            for job in self._take_from_thread() if is_on_loop else self._runs.take_due(now):
                self._recorded = job
                yield job
                if monotonic() > until or not self._is_running():
                    break
        except BaseException as error:  # GeneratorExit too: the scheduler leaves its loop early only by an exception
            log.warning("the scheduler of %r was interrupted by %r, so another may take over", self._prefix, error)
            self._step_down()
            raise
        finally:
            self._recorded = None

    def get_next_run_time(self) -> datetime:
        """Return the time at which the scheduler must poll this job store again."""
        time_s = time() + POLL_INTERVAL_S if self._thread else self._runs.next_turn_s()
        return datetime.fromtimestamp(time_s, timezone.utc)

    def _is_running(self) -> bool:
        """Whether a job can start. At exit, Python waits for running jobs, but executors take no new ones."""
        loop = getattr(self._scheduler, "_eventloop", None)
        has_ended = getattr(threading, "_SHUTTING_DOWN", False) or (loop and loop.is_closed())
        return self in _STARTED and self._scheduler.state == STATE_RUNNING and not has_ended

    def _wake(self) -> None:
        if self._thread is None:
            self._scheduler.wakeup()
        else:
            self._woken.set()

    def _load_due(self, entry: Entry) -> Job | None:
        job = self._load(entry.key, entry.value, DueJob)
        if job is not None and job.executor not in self._scheduler._executors:
            log.error("this process lacks the executor %r, and leaves the job %r to others", job.executor, entry.key)
            return None
        return job

    # ---------------------------------------------------------------- beside an event loop, which must not wait

    def _take_from_thread(self) -> list[DueJob]:
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._work, name=f"jobs of {self._prefix!r}", daemon=False)
            self._thread.start()
        return self._pop_ready()

    def _pop_ready(self) -> list[DueJob]:
        try:
            job = self._ready.pop()
        except IndexError:
            return []
        self._woken.set()
        return [job]

    def _work(self) -> None:
        """Record due runs and pass them to the event loop's scheduler, for as long as it runs. Runs on a thread."""
        leave_trace()
        try:
            while self._is_running():
                for job in self._runs.take_due(datetime.now(self._scheduler.timezone)):
                    self._hand_over(job)
                    if not self._is_running():
                        return
                self._wait(self._runs.next_turn_s() - time())
        finally:
            self._runs.step_down()

    def _hand_over(self, job: DueJob) -> None:
        """Wait until the scheduler takes a recorded job. If it stops first, undo the record of the run."""
        self._ready.append(job)
        with suppress(AttributeError, RuntimeError):  # the scheduler or its loop has ended
            self._scheduler.wakeup()
        while self._ready and self._is_running():
            self._wait(POLL_INTERVAL_S)
        if self._pop_ready():
            self._runs.give_back(job)

    def _wait(self, seconds: float) -> None:
        self._woken.wait(seconds)
        self._woken.clear()

    # ---------------------------------------------------------------- called by any process

    def _on_add(self, add: Callable[[Job, str, bool], None], job: Job, alias: str, replaces: bool) -> None:
        """Intercept a new job before the scheduler fills in its defaults, to give it a stable id."""
        if self._scheduler._jobstores.get(alias) is self:
            self._is_next_run_given = hasattr(job, "next_run_time")
            if job.func_ref and _RANDOM_ID.fullmatch(job.id):
                self._identify(job, replaces=replaces)
        add(job, alias, replaces)

    def _identify(self, job: Job, *, replaces: bool) -> None:
        """Give a `@scheduled_job` a stable id from its function's name. For other jobs with random ids, only warn."""
        function = job.func_ref
        is_at_start = self._scheduler.state == STATE_STOPPED
        looks_decorated = is_at_start and replaces and not (job.args or job.kwargs or ismethod(job.func))
        if looks_decorated:
            is_dated = isinstance(job.trigger, DateTrigger)  # another date is another run, not a new schedule
            name = f"{function}@{job.trigger.run_date.timestamp()}" if is_dated else function
            self._declared[name] += 1
            job.id = f"{name}#{self._declared[name]}".removesuffix("#1")  # only further jobs of a name get a number

            if self._client.get(self._prefix + job.id) is None:
                ids = [each.id for each in self.get_all_jobs() if each.func_ref == function]
                copies = [self._prefix + each for each in ids if _RANDOM_ID.fullmatch(each)]
                if copies:
                    log.warning("%s has duplicate jobs %s; delete any left by earlier starts", function, copies)
        elif (is_at_start or not isinstance(job.trigger, DateTrigger)) and function not in self._warned:
            self._warned.add(function)
            log.warning(
                "a job of %s has a random id, so each worker and each start that adds it stores one more copy. To "
                "run it once, give it a fixed `id` and `replace_existing=True`; `raftkv jobs %s` lists the copies",
                function,
                self._prefix,
            )

    def lookup_job(self, job_id: str) -> Job | None:
        entry = self._client.get(self._prefix + job_id)
        job = None if entry is None else self._load(entry.key, entry.value)
        self._looked_up = None if job is None else (job, job.next_run_time)
        return job

    def get_all_jobs(self) -> list[Job]:
        entries = (each for each in self._client.range(self._prefix) if each.key != self._prefix)
        return sorted(filter(None, (self._load(each.key, each.value) for each in entries)), key=next_run_s)

    def add_job(self, job: Job) -> None:
        try:
            self._client.put(self._prefix + job.id, encode(job), if_revision=0)
        except PreconditionFailed:
            self._conflicting = job
            raise ConflictingIdError(job.id) from None

    def update_job(self, job: Job) -> None:
        """Store a changed job, keeping its last run. Retries if another process writes the job meanwhile."""
        if job is self._recorded:  # the scheduler reports a run that this store has already recorded
            return

        while True:
            entry = self._client.get(self._prefix + job.id)
            if entry is None and job is not self._conflicting:
                raise JobLookupError(job.id)
            if entry is not None:
                self._keep_next_run(job, entry)

            summary = read_summary(entry.value) if entry else None
            value = encode(job, summary.last_run if summary else None)
            try:
                self._client.put(self._prefix + job.id, value, if_revision=entry.revision if entry else 0)
            except PreconditionFailed:
                continue

            self._conflicting = self._looked_up = None
            return

    def _keep_next_run(self, job: Job, entry: Entry) -> None:
        """Keep the stored next run time in an updated job, unless the caller has changed the schedule.

        Otherwise an update that races with a run would repeat it, and each process that starts with
        `replace_existing` would postpone or drop a run.
        """
        stored = self._load(entry.key, entry.value)
        if stored is None:
            return
        is_replacing = job is self._conflicting
        if is_replacing:
            if not self._is_next_run_given and _schedule_of(job.trigger) == _schedule_of(stored.trigger):
                job.next_run_time = stored.next_run_time
        elif self._looked_up and self._looked_up[0] is job and self._looked_up[1] == job.next_run_time:
            # The caller has modified the result of `lookup_job`, but not its next run time.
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
        """Unpickle a job, or log the failure and return None.

        The job stays stored, as a newer program may load it.
        """
        job = kind.__new__(kind)
        try:
            job.__setstate__(pickle.loads(value.partition(b"\n")[2]))  # noqa: S301 - as in APScheduler's own stores
        except (Exception, SystemExit) as error:  # noqa: BLE001 - importing the job's function may raise anything
            log.error("this process cannot load the job %r, and leaves it in the store: %r", key, error)
            return None

        job._scheduler = self._scheduler
        job._jobstore_alias = self._alias
        return job


def _schedule_of(trigger: Any) -> object:
    """Return a comparable summary of a trigger's schedule.

    An interval's start is left out: by default it depends on the moment at which the trigger was made.
    """
    if isinstance(trigger, IntervalTrigger):
        return trigger.interval, trigger.end_date, trigger.jitter
    if isinstance(trigger, CalendarIntervalTrigger):
        return {**trigger.__getstate__(), "start_date": None}
    parts = getattr(trigger, "triggers", None)
    if parts:
        return type(trigger), [*map(_schedule_of, parts)], trigger.jitter
    return repr(trigger)
