"""Schedulers of APScheduler share their jobs, and one of them runs each."""

from __future__ import annotations

import asyncio
import json
import pickle
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime, timedelta, timezone
from pathlib import Path
from queue import Queue
from typing import Any
from unittest.mock import Mock

import pytest
from apscheduler.events import EVENT_JOB_EXECUTED
from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.schedulers.base import STATE_RUNNING, STATE_STOPPED
from apscheduler.triggers.cron import CronTrigger

from raftkv_client import Client
from raftkv_client.contrib.apscheduler import JobStore
from raftkv_client.contrib.apscheduler_due_jobs import encode
from raftkv_client.errors import error_of
from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.client.contrib.schedulers import JOB, ByHand
from tests.support.commands import said_here

HOUR = timedelta(hours=1)
Start = Callable[..., Any]


@pytest.fixture
def runs() -> Queue[tuple[Any, str]]:
    return Queue()


@pytest.fixture
def start(db: Client, runs: Queue[tuple[Any, str]]) -> Iterator[Start]:
    started = []

    def make(kind: Any = ByHand) -> Any:
        scheduler = kind(
            jobstores={"default": JobStore("jobs/", db, ttl=600)},
            executors={"default": {"type": "debug"}},
            job_defaults={"misfire_grace_time": None},
            timezone=timezone.utc,
        )
        scheduler.db = db
        scheduler.add_listener(lambda event: runs.put((scheduler, event.job_id)), EVENT_JOB_EXECUTED)
        scheduler.start()
        started.append(scheduler)
        return scheduler

    yield make
    for scheduler in started:
        if scheduler.running:
            scheduler.shutdown()


def now() -> datetime:
    return datetime.now(timezone.utc)


def test_jobs_are_shared_between_processes(start: Start) -> None:
    """Each process sees the others' changes. Paused jobs are listed last."""
    first, second = start(), start()
    for name, hours in (("paused", 1), ("a/late", 3), ("soon", 2)):
        first.add_job(JOB, "interval", hours=hours, id=name)
    second.pause_job("paused")
    assert [job.id for job in first.get_jobs()] == ["soon", "a/late", "paused"]
    with pytest.raises(ConflictingIdError):
        second.add_job(JOB, id="soon")
    job = first.get_job("soon")
    second.remove_job("soon")
    for change in (job.remove, lambda: first._lookup_jobstore("default").update_job(job)):
        with pytest.raises(JobLookupError):
            change()
    second.remove_all_jobs()
    assert first.get_jobs() == []


def test_job_added_by_another_scheduler_wakes_the_leader(
    start: Start, db: Client, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader would otherwise sleep for its poll interval, which is an hour here."""
    monkeypatch.setattr("raftkv_client.contrib.apscheduler_due_jobs.POLL_INTERVAL_S", 3_600)
    leader = start(BackgroundScheduler)
    leader.add_job(JOB, id="first")
    assert runs.get(timeout=DEADLINE_S) == (leader, "first")
    start(BackgroundScheduler).add_job(JOB, id="second")
    assert runs.get(timeout=DEADLINE_S) == (leader, "second")
    assert [*db.range("jobs/")] == []


def test_deposed_leader_runs_no_jobs(start: Start, db: Client, runs: Queue[Any]) -> None:
    """The former leader has not noticed that its claim is gone, as after a pause."""
    first, second = start(), start()
    first.turn()
    db.delete_range("elections/")
    first.add_job(JOB, "interval", hours=1, id="job", next_run_time=now())
    for scheduler in (first, second, first, second):
        scheduler.turn()
    assert [*runs.queue] == [(second, "job")]


@pytest.mark.parametrize("leave", ["pause", "shutdown"])
def test_stopped_scheduler_resigns_leadership(start: Start, runs: Queue[Any], leave: str) -> None:
    """Its time to live is ten minutes."""
    first, second = start(), start()
    first.turn()
    getattr(first, leave)()
    second.add_job(JOB, id="job")
    second.turn()
    assert [*runs.queue] == [(second, "job")]


def test_replace_existing_keeps_the_next_run_time(start: Start) -> None:
    """`replace_existing` takes the new definition, and moves the run only if the trigger differs."""
    due = start().add_job(JOB, "interval", hours=1, id="job", next_run_time=now() - HOUR).next_run_time
    later = start()
    later.add_job(JOB, "interval", hours=1, id="job", name="new", replace_existing=True)
    assert (later.get_job("job").name, later.get_job("job").next_run_time) == ("new", due)
    later.add_job(JOB, "interval", hours=2, id="job", replace_existing=True)
    assert later.get_job("job").next_run_time > now() + HOUR


def test_job_modified_while_the_leader_runs_it_is_not_run_twice(
    start: Start, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader runs the job after another process has read it, and before that one writes it back."""
    leader, other = start(), start()
    leader.add_job(JOB, "interval", hours=1, id="job", next_run_time=now())
    store = other._lookup_jobstore("default")
    update = store.update_job
    monkeypatch.setattr(store, "update_job", lambda job: (leader.turn(), update(job)))
    other.modify_job("job", name="new")
    leader.turn()
    assert ([*runs.queue], leader.get_job("job").name) == ([(leader, "job")], "new")


def test_unloadable_job_is_kept_and_blocks_no_other_job(
    start: Start, db: Client, runs: Queue[Any], caplog: pytest.LogCaptureFixture
) -> None:
    """The others run, and the leader does not ask for it again at once."""
    scheduler = start()
    db.put_many({"jobs/broken": "1.0\nno pickle", "jobs/foreign": "text"})
    scheduler.add_job(JOB, id="job")
    scheduler.turn()
    wait_for(lambda: scheduler._process_jobs() > 0, "a pause")
    assert ([*runs.queue], [each.key for each in db.range("jobs/")]) == (
        [(scheduler, "job")],
        ["jobs/", "jobs/broken", "jobs/foreign"],
    )
    assert "cannot load the job 'jobs/broken'" in caplog.text


def test_re_adding_a_calendar_interval_job_keeps_its_next_run_time(start: Start) -> None:
    """Its `start_date` is by default the day on which the process started."""
    due = start().add_job(JOB, "calendarinterval", weeks=1, start_date=date(2100, 1, 1), id="job").next_run_time
    later = start()
    later.add_job(JOB, "calendarinterval", weeks=1, id="job", replace_existing=True)
    assert later.get_job("job").next_run_time == due


def test_shutdown_with_several_due_jobs_loses_no_job(
    start: Start, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`shutdown` sets the state at once, and then waits for the turn, in which APScheduler may raise."""
    first, second = start(), start()
    for name in "abc":
        first.add_job(JOB, id=name)
    first.add_listener(lambda _event: monkeypatch.setattr(first, "state", STATE_STOPPED), EVENT_JOB_EXECUTED)
    with suppress(JobLookupError):
        first.turn()
    first.state = STATE_RUNNING
    first.shutdown()
    second.turn()
    second.turn()
    assert [*runs.queue] == [(first, "a"), (second, "b"), (second, "c")]


def test_job_with_large_arguments_runs(start: Start, runs: Queue[Any]) -> None:
    """The old and the new value of the job would not fit into one transaction."""
    scheduler = start()
    scheduler.add_job("builtins:len", "interval", args=[bytes(1_200_000)], hours=1, id="job", next_run_time=now())
    scheduler.turn()
    assert [*runs.queue] == [(scheduler, "job")]


def test_failure_to_record_one_job_stops_no_other_job(
    start: Start, db: Client, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A write check may refuse one, for example."""
    scheduler, txn = start(), db.txn
    for name in "ab":
        scheduler.add_job(JOB, id=name)
    monkeypatch.setattr(
        db, "txn", lambda when, then: txn(when, [{"op": "?"}] if then[0]["key"] == "jobs/a" else then)
    )
    scheduler.turn()
    scheduler.turn()
    assert ([*runs.queue], "'jobs/a'" in caplog.text) == ([(scheduler, "b")], True)


def test_jitter_does_not_start_more_runs_than_were_recorded(
    start: Start, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With jitter, a trigger may put a run into the future when it is asked first, and into the past after that."""
    scheduler, late = start(), now() - HOUR
    scheduler.add_job(JOB, "cron", hour=1, id="job", next_run_time=late, coalesce=False)
    times = iter([late + 2 * HOUR, late + HOUR / 2])
    monkeypatch.setattr(CronTrigger, "get_next_fire_time", lambda *_: next(times, late + 9 * HOUR))
    scheduler.turn()
    assert ([*runs.queue], scheduler.get_job("job").next_run_time) == ([(scheduler, "job")], late + 2 * HOUR)


def test_leader_election_does_not_block_the_event_loop(
    start: Start, db: Client, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """During an outage, every worker would otherwise stop serving."""
    asked, is_back, leader = Queue(), threading.Event(), db.leader

    def ask(name: str) -> str | None:
        asked.put(threading.current_thread())
        assert threading.current_thread() is threading.main_thread() or is_back.wait(DEADLINE_S)
        return leader(name)

    async def serve() -> None:
        scheduler = start(AsyncIOScheduler)
        try:
            scheduler.add_job(JOB, id="job")
            assert await asyncio.to_thread(asked.get, timeout=DEADLINE_S) is not threading.current_thread()
            is_back.set()
            assert await asyncio.to_thread(runs.get, timeout=DEADLINE_S) == (scheduler, "job")
        finally:
            scheduler.shutdown()
            await asyncio.sleep(0)

    monkeypatch.setattr(db, "leader", ask)
    asyncio.run(serve())


def test_recording_a_run_does_not_block_the_event_loop(
    start: Start, db: Client, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If its scheduler stops meanwhile, the run is left to the next leader."""
    is_asked, is_back, txn = threading.Event(), threading.Event(), db.txn

    def slow(*arguments: Any) -> Any:
        is_asked.set()
        assert is_back.wait(DEADLINE_S)
        return txn(*arguments)

    async def serve() -> None:
        scheduler = start(AsyncIOScheduler)
        scheduler.add_job(JOB, id="job")
        assert await asyncio.to_thread(is_asked.wait, DEADLINE_S)
        scheduler.shutdown()
        await asyncio.sleep(0)
        is_back.set()

    monkeypatch.setattr(db, "txn", slow)
    asyncio.run(serve())
    wait_for(lambda: db.leader("jobs") is None, "the resignation")
    (successor := start()).turn()
    assert [*runs.queue] == [(successor, "job")]


def test_job_runs_in_a_process_that_has_its_executor(start: Start, db: Client, runs: Queue[Any]) -> None:
    """The leader has older code, without the job's executor. Its successor removes the offer."""
    old, other, new, newer = start(), start(), start(), start()
    for scheduler in (new, newer):
        scheduler.add_executor("debug", "mail")
    new.add_job(JOB, id="job", executor="mail")
    for scheduler in (old, other, new, newer):
        scheduler.turn()
    assert [*runs.queue] == [(new, "job")]
    old.shutdown()
    new.turn()
    assert [*db.range("jobs/")] == []


def test_jobs_without_an_id_warn_of_duplicates(db: Client, caplog: pytest.LogCaptureFixture) -> None:
    """Those of the decorator are stored once. Others get a warning, unless they run once."""
    for _worker in range(2):
        scheduler = ByHand(jobstores={"default": JobStore("jobs/", db)})
        for hour in (1, 2):
            scheduler.scheduled_job("cron", hour=hour)(JOB)
        scheduler.start()
    assert sorted(job.id for job in scheduler.get_jobs()) == [JOB, f"{JOB}#2"]
    scheduler.add_job(JOB)
    assert "random id" not in caplog.text
    scheduler.add_job(JOB, "interval", hours=1)
    assert "time:time has a random id" in caplog.text


def test_the_command_lists_jobs(start: Start, db: Client, served: Any) -> None:
    """Also those of 0.1.4, which in turn can read today's."""
    scheduler, due = start(), now()
    scheduler.add_job(JOB, "interval", hours=1, id="a/b", next_run_time=due)
    scheduler.turn()
    scheduler.modify_job("a/b", name="new")
    state = pickle.loads(db.get("jobs/a/b").value.partition(b"\n")[2])
    db.put_many({"old/job": b"inf\n" + pickle.dumps(state, 5), "other": "1.0\ntext"})
    url = f"--url=127.0.0.1:{served.port}"
    new, old = json.loads(said_here("jobs", "--json", url).stdout)
    assert (new["next_run"], new["leader"]) == ((due + HOUR).isoformat(), db.leader("jobs"))
    assert due <= datetime.fromisoformat(new["last_run"]) <= now()
    assert (old["paused"], old["leader"]) == (True, None)
    assert "interval[1:00:00]" in said_here("jobs", "jobs/", url).stdout


def test_job_is_handed_to_a_scheduler_with_its_executor_after_the_offer_key_is_deleted(
    start: Start, db: Client, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A revert of the folder deletes the offer, for example."""
    monkeypatch.setattr("raftkv_client.contrib.apscheduler_due_jobs._SKIP_S", 0.01)
    old, new = start(), start()
    new.add_executor("debug", "mail")
    new.add_job(JOB, id="job", executor="mail")
    old.turn()
    assert db.delete("jobs/")
    wait_for(lambda: old.turn() or db.get("jobs/"), "the second offer")
    new.turn()
    assert [*runs.queue] == [(new, "job")]


def test_jobs_without_an_id_for_different_dates_are_all_kept(db: Client) -> None:
    """Each start adds one, which must not replace that of the last start unless the date is the same."""
    for day in (1, 2, 2):
        scheduler = ByHand(jobstores={"default": JobStore("jobs/", db)})
        scheduler.add_job(JOB, "date", run_date=date(2100, 1, day), replace_existing=True)
        scheduler.start()
    assert [job.next_run_time.day for job in scheduler.get_jobs()] == [1, 2]


def test_system_exit_on_import_of_a_job_module_fails_only_that_job(
    start: Start, runs: Queue[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A script may call `sys.exit` when it is imported. The log names its job."""
    (tmp_path / "a_script.py").write_text("def send(): pass")
    monkeypatch.syspath_prepend(tmp_path)
    scheduler = start()
    scheduler.add_job("a_script:send", id="bad")
    scheduler.add_job(JOB, id="good")
    (tmp_path / "a_script.py").write_text("raise SystemExit('set REPORT_TO')")
    del sys.modules["a_script"]
    scheduler.turn()
    assert [*runs.queue] == [(scheduler, "good")]
    assert "cannot load the job 'jobs/bad'" in caplog.text


@pytest.mark.parametrize(
    "answer",
    [
        lambda *_: sys.exit(),
        lambda _self, last, _now: last,
        lambda _self, last, _now: last.replace(microsecond=int(not last.microsecond)),
    ],
    ids=["exits", "stands", "circles"],
)
def test_a_bad_trigger_fails_only_its_job(
    start: Start, runs: Queue[Any], answer: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The other jobs run, and the log names the bad one."""
    scheduler = start()
    scheduler.add_job(JOB, "cron", hour=1, id="bad", next_run_time=now())
    scheduler.add_job(JOB, id="good")
    monkeypatch.setattr(CronTrigger, "get_next_fire_time", answer)
    scheduler.turn()
    assert [*runs.queue] == [(scheduler, "good")]
    assert "the job 'jobs/bad' is unknown" in caplog.text


@pytest.mark.parametrize("error", [RuntimeError, asyncio.CancelledError])
def test_failing_leader_resigns(start: Start, runs: Queue[Any], error: type[BaseException]) -> None:
    """Another process runs the jobs, whether or not the exception ends the leader's thread."""
    first, second = start(), start()
    first.turn()
    first._lookup_jobstore("default")._runs._lead = Mock(side_effect=error)
    with suppress(asyncio.CancelledError):
        first.turn()
    second.add_job(JOB, id="job")
    second.turn()
    assert [*runs.queue] == [(second, "job")]


def test_scheduler_does_not_recreate_a_removed_directory(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Neither a turn, nor a run that is given back, nor the shutdown creates a store."""
    folder = tmp_path / "store"
    with Client(f"file:{folder}", timeout=DEADLINE_S) as db:
        store = JobStore("jobs/", db, ttl=600)
        scheduler = ByHand(jobstores={"default": store}, timezone=timezone.utc)
        scheduler.start()
        scheduler.add_job(JOB, "interval", hours=1, id="a", next_run_time=now())
        (job,) = store._runs.take_due(now())
        folder.rename(tmp_path / "away")
        db.close()
        assert list(store.get_due_jobs(now() + 2 * HOUR)) == []
        store._runs.give_back(job)
        scheduler.shutdown()
    assert "task was using it" in caplog.text
    assert not folder.exists()


@pytest.mark.parametrize("remedy", ["delete", "resume_job"])
def test_last_run_time_in_the_future_logs_instructions_that_fix_it(start, db, store_url, caplog, remedy) -> None:
    """A clock was eight hours ahead for one run. Only the user moves the next run back."""
    scheduler = start()
    job = scheduler.add_job(JOB, "interval", hours=1, id="job", next_run_time=now() + 9 * HOUR)
    db.put("jobs/job", encode(job, now() + 8 * HOUR))
    scheduler.turn()
    scheduler.turn()
    assert caplog.text.count("run `raftkv delete jobs/job` and add the job again") == 1
    assert scheduler.get_job("job").next_run_time == job.next_run_time
    if remedy == "delete":
        said_here("delete", "jobs/job", "--url", store_url)
        scheduler.add_job(JOB, "interval", hours=1, id="job", replace_existing=True)
    else:
        scheduler.resume_job("job")
    assert scheduler.get_job("job").next_run_time <= now() + HOUR


@pytest.mark.parametrize("is_applied", [False, True])
def test_proxy_error_while_recording_one_job_does_not_stop_other_jobs(
    start: Start, db: Client, runs: Queue[Any], monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    """A proxy that cannot buffer to its disk fails only large requests."""
    scheduler, txn = start(), db.txn
    scheduler.add_job(JOB, "interval", hours=2, id="large", next_run_time=now() - HOUR)
    scheduler.add_job(JOB, id="small")

    def fail_once(*arguments: Any) -> None:
        monkeypatch.setattr(db, "txn", txn)
        if is_applied:
            txn(*arguments)
        raise error_of(500, b"")

    monkeypatch.setattr(db, "txn", fail_once)
    scheduler.turn()
    assert [*runs.queue] == [(scheduler, "small")]


def test_job_runs_in_the_clients_namespace(db: Client, store_url: str) -> None:
    """The job and its election get the prefix, and the fenced record of its run succeeds."""
    has_run = threading.Event()
    with Client(store_url, namespace="staging") as staging:
        scheduler = BackgroundScheduler(jobstores={"default": JobStore("jobs/", staging, ttl=600)})
        scheduler.add_listener(lambda _event: has_run.set(), EVENT_JOB_EXECUTED)
        scheduler.add_job(JOB, "interval", hours=1, id="a", next_run_time=now(), misfire_grace_time=None)
        scheduler.start()
        try:
            assert has_run.wait(DEADLINE_S)
            assert db.get("staging/jobs/a")
            assert db.leader("staging/jobs")
        finally:
            scheduler.shutdown()
