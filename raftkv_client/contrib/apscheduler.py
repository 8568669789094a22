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

    Each job needs a fixed `id`. For `@scheduled_job` without `args` or `kwargs`, it is derived from the function's
    name. Replacing a job keeps its next run time and its pause, unless its trigger changes or you pass
    `next_run_time`. If each worker adds a job with `next_run_time=datetime.now()`, or for a single date, it can run
    again whenever a worker starts.

    A job whose function or executor the leader lacks is run by a process that has it. If none has, the job stays in
    the store, and an error is logged. With `gunicorn --preload`, a scheduler that starts at import runs in the master
    process. `max_instances` counts only the runs of one process, so take a lock in a job whose runs must not overlap.

    Calls such as `add_job` wait for the store, so use `asyncio.to_thread` for them in async code.

    client: by default one from RAFTKV_URL and the other variables.
    ttl: seconds until another process takes over from one that died.
    """

    def __init__(self, prefix: str, client: Client | None = None, *, ttl: Seconds = 10.0) -> None:
        self._prefix = prefix
        self._client = client or Client()
        self._runs = Runs(self._client, prefix, ttl, self._load_due, self._wake)
        self._starting_job: Job | None = None
        """The job that the scheduler is starting."""
        self._thread: threading.Thread | None = None
        """The thread that records due runs if the scheduler runs on an event loop, which must not block."""
        self._woken = threading.Event()
        self._ready: deque[DueJob] = deque()
        """The due job whose run is recorded in the store, but has not started yet.

        The thread that pops the job must either start it or undo that record.
        """
        self._decorated_job_counts: Counter[str] = Counter()
        self._warned_functions: set[str] = set()
        self._is_next_run_given = False
        self._last_lookup: tuple[Job, datetime | None] | None = None
        """The job that `lookup_job` last returned, and its next run time at that moment."""
        self._job_to_replace: Job | None = None
        """The job whose id `add_job` found taken. With `replace_existing`, APScheduler calls `update_job` next."""

    def __repr__(self) -> str:
        return f"JobStore({self._prefix!r}, {self._client!r})"

    def start(self, scheduler: Any, alias: str) -> None:
        if scheduler is not self._scheduler:
            scheduler._real_add_job = partial(self._on_add, scheduler._real_add_job)
        self._decorated_job_counts.clear()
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
        # The scheduler may be paused from any thread, so its lock is needed.
        with self._scheduler._jobstores_lock:
            self._runs.step_down()

    # ---------------------------------------------------------------- called by the scheduler's loop

    def get_due_jobs(self, now: datetime) -> Iterator[Job]:
        """Yield the due jobs that this process is to start. Each run is recorded in the store before it is yielded.

        A process that cannot start jobs steps down as the elected leader, so that another one takes over.
        """
        if not self._is_running():
            self._step_down()
            return

        # The scheduler holds its lock while it iterates, so other threads must get a turn after this time.
        time_slice_end = monotonic() + _TIME_SLICE_S
        must_not_block = isinstance(self._scheduler, AsyncIOScheduler)
        try:
            due_jobs = self._take_due_from_helper_thread() if must_not_block else self._runs.take_due(now)
            for job in due_jobs:
                # `update_job` and `remove_job` ignore this job, as its run is already recorded.
                self._starting_job = job
                yield job
                if monotonic() > time_slice_end or not self._is_running():
                    break
        except BaseException as error:
            # This includes GeneratorExit, since the scheduler leaves its loop early only because of an exception.
            log.warning("the scheduler of %r was interrupted by %r, so another may take over", self._prefix, error)
            self._step_down()
            raise
        finally:
            self._starting_job = None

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

    def _take_due_from_helper_thread(self) -> list[DueJob]:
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
        # The wake-up fails if the scheduler or its event loop has ended.
        with suppress(AttributeError, RuntimeError):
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
                self._handle_random_id(job, replaces=replaces)
        add(job, alias, replaces)

    def _handle_random_id(self, job: Job, *, replaces: bool) -> None:
        """Deal with a job that has a random id, of which each process and each restart would store another copy.

        A job from the `@scheduled_job` decorator gets a stable id. For other jobs, this warns once per function.
        """
        is_before_start = self._scheduler.state == STATE_STOPPED
        # The decorator adds its job before the start, with `replace_existing`.
        looks_decorated = is_before_start and replaces and not (job.args or job.kwargs or ismethod(job.func))
        if looks_decorated:
            job.id = self._make_stable_id(job)
            if self._client.get(self._prefix + job.id) is None:
                self._warn_of_stored_copies(job.func_ref)
            return

        # A one-off job that is added while the scheduler runs is usually meant to be a new job each time.
        is_ad_hoc_job = not is_before_start and isinstance(job.trigger, DateTrigger)
        if not is_ad_hoc_job and job.func_ref not in self._warned_functions:
            self._warned_functions.add(job.func_ref)
            log.warning(
                "a job of %s has a random id, so each worker and each start that adds it stores one more copy. To "
                "run it once, give it a fixed `id` and `replace_existing=True`; `raftkv jobs %s` lists the copies",
                job.func_ref,
                self._prefix,
            )

    def _make_stable_id(self, job: Job) -> str:
        """Return an id from the name of the job's function. Further jobs of that name get `#2`, `#3` and so on."""
        name = job.func_ref
        if isinstance(job.trigger, DateTrigger):
            # Another date means another run, not a new schedule for the same job.
            name = f"{name}@{job.trigger.run_date.timestamp()}"
        self._decorated_job_counts[name] += 1
        return f"{name}#{self._decorated_job_counts[name]}".removesuffix("#1")

    def _warn_of_stored_copies(self, function: str) -> None:
        """Warn if the store has jobs of this function with random ids, which earlier starts may have left."""
        job_ids = [job.id for job in self.get_all_jobs() if job.func_ref == function]
        copies = [self._prefix + job_id for job_id in job_ids if _RANDOM_ID.fullmatch(job_id)]
        if copies:
            log.warning("%s has duplicate jobs %s; delete any left by earlier starts", function, copies)

    def lookup_job(self, job_id: str) -> Job | None:
        entry = self._client.get(self._prefix + job_id)
        job = None if entry is None else self._load(entry.key, entry.value)
        self._last_lookup = None if job is None else (job, job.next_run_time)
        return job

    def get_all_jobs(self) -> list[Job]:
        entries = (each for each in self._client.range(self._prefix) if each.key != self._prefix)
        return sorted(filter(None, (self._load(each.key, each.value) for each in entries)), key=next_run_s)

    def add_job(self, job: Job) -> None:
        try:
            self._client.put(self._prefix + job.id, encode(job), if_revision=0)
        except PreconditionFailed:
            self._job_to_replace = job
            raise ConflictingIdError(job.id) from None

    def update_job(self, job: Job) -> None:
        """Store a changed job, keeping its last run. Retries if another process writes the job meanwhile."""
        if job is self._starting_job:
            # The scheduler is reporting a run that this store recorded before the job started.
            return

        while True:
            entry = self._client.get(self._prefix + job.id)
            if entry is not None:
                self._keep_next_run(job, entry)
            elif job is not self._job_to_replace:
                # Only `add_job` with `replace_existing` may recreate a job that was deleted meanwhile.
                raise JobLookupError(job.id)

            summary = read_summary(entry.value) if entry else None
            value = encode(job, summary.last_run if summary else None)
            try:
                # A revision of 0 requires that the key does not exist.
                self._client.put(self._prefix + job.id, value, if_revision=entry.revision if entry else 0)
            except PreconditionFailed:
                continue

            self._job_to_replace = self._last_lookup = None
            return

    def _keep_next_run(self, job: Job, entry: Entry) -> None:
        """Copy the stored next run time into an updated job, unless the caller has changed when it runs."""
        stored_job = self._load(entry.key, entry.value)
        if stored_job is None:
            return

        is_replacing_existing = job is self._job_to_replace
        if is_replacing_existing:
            # Otherwise each process that adds the job at its start, with `replace_existing`, would move the next run.
            if not self._is_next_run_given and _schedule_of(job.trigger) == _schedule_of(stored_job.trigger):
                job.next_run_time = stored_job.next_run_time
            return

        looked_up_job, next_run_at_lookup = self._last_lookup or (None, None)
        is_result_of_lookup = looked_up_job is job
        if is_result_of_lookup and next_run_at_lookup == job.next_run_time:
            # The caller changed only other fields. The job may have run since, and the old time would repeat that.
            job.next_run_time = stored_job.next_run_time
            self._last_lookup = job, job.next_run_time

    def remove_job(self, job_id: str) -> None:
        if self._starting_job is not None and self._starting_job.id == job_id:
            self._starting_job = None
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
