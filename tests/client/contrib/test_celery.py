"""Celery beat records each run behind its fence before it sends the task."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any
from unittest.mock import ANY, MagicMock, patch
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab

from raftkv_client import Client, Forbidden, Unavailable
from raftkv_client.contrib.celery import Scheduler
from raftkv_client.contrib.job_record_parsing import read_summary
from raftkv_client.errors import error_of
from raftkv_testing.waiting import DEADLINE_S
from tests.support.commands import said_here

NOON = datetime(2030, 1, 1, 12, tzinfo=timezone.utc)
RECORD = "celery-beat/shop/report"


class Hosts:
    """Beats on one clock, which the test sets."""

    def __init__(self, db: Client) -> None:
        self.db = db
        self.now = NOON
        self.sent: list[Scheduler] = []
        self.all: list[Scheduler] = []

    def start(self, schedule: Any = 3_600, name: str | None = "shop", task: str = "report") -> Scheduler:
        app = Celery(name, broker="memory://", set_as_current=False)
        app.conf.update(raftkv_client=self.db, raftkv_ttl=600, timezone="Asia/Tokyo", result_expires=None)
        app.conf.beat_schedule = {task: {"task": task, "schedule": schedule}}
        app.now = lambda: self.now.astimezone(app.timezone)
        beat = Scheduler(app)
        beat.send_task = lambda *_arguments, **_options: self.sent.append(beat)
        self.all.append(beat)
        return beat

    def tick(self, minutes: float, *beats: Scheduler) -> None:
        self.now = NOON + timedelta(minutes=minutes)
        for beat in beats * 2:
            beat.tick()


@pytest.fixture
def hosts(db: Client) -> Iterator[Hosts]:
    made = Hosts(db)
    yield made
    for beat in made.all:
        beat.close()


@pytest.mark.parametrize("schedule", [lambda: 3_600, lambda: crontab(0, 22)], ids=["interval", "crontab"])
def test_leader_failover_neither_delays_nor_repeats_a_run(hosts: Hosts, schedule: Callable[[], Any]) -> None:
    """The run is due at 13:00, while nobody leads. The successors started later, and have no memory of their own."""
    first = hosts.start(schedule())
    hosts.tick(0, first, hosts.start(schedule()))
    first.close()
    hosts.tick(61)
    second, third = hosts.start(schedule()), hosts.start(schedule())
    hosts.tick(61, second, third)
    second.close()
    hosts.tick(62, third)
    assert hosts.sent == [second]
    assert hosts.db.get(RECORD).json() == {
        "last_run_at": "2030-01-01T22:01:00+09:00",
        "total_run_count": 1,
        "next_run_at": ANY,
        "name": "report",
        "schedule": ANY,
        "zone": ["Asia/Tokyo", True],
    }


def test_task_with_its_own_time_zone_is_sent_once_across_a_failover(hosts: Hosts) -> None:
    """`nowfun` gives it another than the app's. Celery 5.4 reads the hour in that zone, later ones in the app's."""

    def schedule() -> Any:
        return crontab(0, 23, nowfun=lambda: hosts.now.astimezone(ZoneInfo("Australia/Brisbane")))

    first, second = hosts.start(schedule()), hosts.start(schedule())
    hosts.tick(0, first)
    hosts.tick(61, first)
    first.close()
    hosts.tick(121, second)
    assert len(hosts.sent) == 1


def test_deposed_leader_sends_no_tasks(hosts: Hosts) -> None:
    """The former leader has not noticed that its claim is gone, as after a pause."""
    first, second = hosts.start(), hosts.start()
    hosts.tick(0, first, second)
    (claim,) = (each.key for each in hosts.db.range("elections/"))
    hosts.db.delete(claim)
    hosts.tick(61, second, first)
    assert hosts.sent == [second]


def test_task_is_delayed_until_its_run_can_be_recorded(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beat goes on, and sends it once the store is back."""

    def fail(*_arguments: object) -> None:
        raise Unavailable("no leader")

    beat = hosts.start()
    hosts.tick(0, beat)
    with monkeypatch.context() as patch:
        patch.setattr(hosts.db, "txn", fail)
        hosts.tick(61, beat)
    assert hosts.sent == []
    hosts.tick(62, beat)
    assert hosts.sent == [beat]


def test_corrupt_last_run_record_is_logged_and_the_task_runs_one_interval_later(
    hosts: Hosts, caplog: pytest.LogCaptureFixture
) -> None:
    """The log names its key."""
    hosts.db.put(RECORD, "[]")
    beat = hosts.start()
    hosts.tick(30, beat)
    hosts.tick(89, beat)
    assert (hosts.sent, RECORD in caplog.text) == ([], True)
    hosts.tick(91, beat)
    assert hosts.sent == [beat]


def test_leader_resigns_when_its_broker_is_unreachable(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The due run is not lost, and the standby has said whom it waited for."""

    def unreachable() -> Any:
        connection = MagicMock()
        connection.__enter__.return_value.ensure_connection.side_effect = ConnectionRefusedError
        return connection

    caplog.set_level("INFO")
    monkeypatch.setattr("raftkv_client.contrib.celery._BROKER_TRUSTED_S", 0)
    first, second = hosts.start(), hosts.start()
    hosts.tick(0, first, second)
    assert caplog.text.count("standing by") == 1
    first.app.connection_for_write = unreachable
    hosts.tick(61, first, first, second)
    assert hosts.sent == [second]


def test_a_failed_send_is_not_repeated(hosts: Hosts, caplog: pytest.LogCaptureFixture) -> None:
    """It may have arrived, as the log says."""
    beat = hosts.start()
    beat.send_task = MagicMock(side_effect=ConnectionResetError)
    for minutes in (0, 61, 62):
        hosts.tick(minutes, beat)
    assert (beat.send_task.call_count, "'report' may or may not" in caplog.text) == (1, True)


def test_second_app_without_a_name_is_refused(hosts: Hosts) -> None:
    """The second app's beat exits with the remedy, and the first app still sends its task."""
    first, second = hosts.start(name=None), hosts.start(name=None, task="other")
    hosts.tick(0, first)
    with pytest.raises(ImproperlyConfigured, match="set `raftkv_prefix`"):
        second.tick()
    hosts.tick(61, first)
    assert hosts.sent == [first]


def test_app_without_a_name_fails_over_during_a_deploy(hosts: Hosts) -> None:
    """A beat with an added task stands by, and then continues from the recorded runs."""
    old = hosts.start(name=None)
    hosts.tick(0, old)
    hosts.tick(30)
    new = hosts.start(name=None)
    new.add(name="added", task="added", schedule=86_400)
    hosts.tick(30, new)
    old.close()
    hosts.tick(61, new)
    assert hosts.sent == [new]


def test_task_list_of_a_former_leader_refuses_no_beat(hosts: Hosts) -> None:
    """A beat stands by while the current leader has not listed its tasks."""
    hosts.db.put("celery-beat/default/", json={"leader": "former:1", "tasks": ["other"]})
    with hosts.db.elect("celery-beat/default", "current:1"):
        hosts.tick(0, standby := hosts.start(name=None))
        hosts.tick(61, standby)
    assert hosts.sent == []


def test_expired_results_are_cleaned_up_daily(db: Client, tmp_path: Path) -> None:
    """Celery's own task is sent at 04:00 if the result backend expires nothing by itself."""
    app = Celery("shop", broker="memory://", backend=f"file://{tmp_path}", set_as_current=False)
    app.conf.update(raftkv_client=db, raftkv_ttl=600)
    now = NOON.replace(hour=3, minute=59)
    app.now = lambda: now
    beat, sent = Scheduler(app), []
    beat.apply_async = lambda entry, **_options: sent.append(entry.task)
    beat.tick()
    now += timedelta(minutes=2)
    beat.tick()
    beat.close()
    assert sent == ["celery.backend_cleanup"]


def test_records_of_the_previous_release_are_used(hosts: Hosts) -> None:
    """A removed task is no longer listed, while other keys and another app's folder stay."""
    for name in ("report", "removed", "eu/report"):
        hosts.db.put(
            f"celery-beat/shop/{name}", json={"last_run_at": "2030-01-01T20:30:00+09:00", "total_run_count": 4}
        )
    hosts.db.put("celery-beat/shop/note", "text")
    hosts.tick(0, hosts.start())
    listed = [each.key.split("/", 2)[2] for each in hosts.db.range("celery-beat/") if read_summary(each.value)]
    assert (listed, hosts.db.get("celery-beat/shop/note").value) == (["eu/report", "report"], b"text")
    job, half = read_summary(hosts.db.get(RECORD).value), timedelta(minutes=30)
    assert (job.last_run, job.next_run) == (NOON - half, NOON + half)


@pytest.mark.parametrize("handover", [40, 61], ids=["before the run", "after the run"])
def test_task_is_sent_once_even_if_a_temporary_leader_lacks_it_in_its_schedule(hosts: Hosts, handover: int) -> None:
    """The schedule of the interim leader lacks the task."""
    first, old = hosts.start(), hosts.start(86_400, task="other")
    hosts.tick(0, first)
    hosts.tick(30 if handover < 60 else 0)
    standby = hosts.start()
    for minutes, beat in ((handover, first), (handover, old), (62, standby)):
        hosts.tick(minutes, beat)
        beat.close()
    assert len(hosts.sent) == 1
    assert read_summary(hosts.db.get(RECORD).value)


def test_unnamed_apps_do_not_delete_each_others_records(hosts: Hosts) -> None:
    """A run that came due while the other project led is late, but not lost."""
    for minutes, task in ((0, "report"), (30, "other"), (61, "report")):
        hosts.tick(minutes)
        hosts.tick(minutes, beat := hosts.start(name=None, task=task))
        beat.close()
    assert hosts.sent == [beat]


def test_task_with_an_oversized_name_is_skipped_and_other_tasks_are_still_sent(
    hosts: Hosts, caplog: pytest.LogCaptureFixture
) -> None:
    """A task whose name is too long for a key is logged and never sent, and the others go on."""
    beat, sent = hosts.start(task="long" * 2_000), []
    beat.add(name="report", task="report", schedule=3_600)
    beat.send_task = lambda task, *_arguments, **_options: sent.append(task)
    for minutes in (0, 61, 122):
        hosts.tick(minutes, beat, beat)
    assert sent == ["report", "report"]
    assert "refuses to record the run of the task 'longlong" in caplog.text


def test_leader_resigns_without_write_permission(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """A standby sends the run that the leader could not record."""
    first, second = hosts.start(), hosts.start()
    hosts.tick(0, first, second)
    monkeypatch.setattr(first._leadership, "write", MagicMock(side_effect=Forbidden("may not write")))
    hosts.tick(61, first, second)
    assert hosts.sent == [second]


def test_schedule_that_raises_does_not_affect_other_tasks(hosts: Hosts, caplog: pytest.LogCaptureFixture) -> None:
    """The log names its task, the other tasks are sent, and its own run follows once the schedule answers again."""
    beat = hosts.start()
    beat.add(name="bad", task="bad", schedule=3_600)
    with patch.object(beat.schedule["bad"].schedule, "is_due", side_effect=RuntimeError):
        for minutes in (0, 30, 61):
            hosts.tick(minutes, beat)
    assert (hosts.sent, hosts.db.get(RECORD).json()["total_run_count"]) == ([beat], 1)
    assert "cannot evaluate the schedule of the task 'bad'" in caplog.text
    hosts.tick(63, beat)
    assert hosts.sent == [beat, beat]


def test_invalid_entries_do_not_affect_other_tasks(hosts: Hosts, caplog: pytest.LogCaptureFixture) -> None:
    """Beat starts, names each of them, and sends the good task."""
    wordy = crontab()
    wordy.is_due = lambda _last: (False, "soon")
    wrong: dict[Any, dict[str, Any]] = {
        7: {},
        "text": {"schedule": "0 * * * *"},
        "misspelt": {"arg": [1]},
        "last run": {"last_run_at": "yesterday"},
        "count": {"total_run_count": "1"},
        "clock": {"schedule": crontab(nowfun=MagicMock(side_effect=RuntimeError))},
        "answer": {"schedule": wordy},
    }
    beat = hosts.start()
    beat.app.conf.beat_schedule |= {name: {"task": "bad", "schedule": 60, **each} for name, each in wrong.items()}
    beat.setup_schedule()
    for minutes in (0, 61):
        hosts.tick(minutes, beat, beat)
    assert (hosts.sent, hosts.db.get(RECORD).json()["total_run_count"]) == ([beat], 1)
    assert [name for name in wrong if f"the task {name!r}" not in caplog.text] == []


def test_beat_does_not_recreate_a_removed_directory(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Beat creates its store at the start, but not again, and sends the due task once the folder is back."""
    folder = tmp_path / "store"
    with Client(f"file:{folder}", timeout=DEADLINE_S) as db:
        hosts = Hosts(db)
        beat = hosts.start()
        hosts.tick(0, beat)
        beat.close()
        db.close()
        away = folder.rename(tmp_path / "away")
        hosts.tick(61, beat)
        assert "task was using it" in caplog.text
        assert (hosts.sent, folder.exists()) == ([], False)
        away.rename(folder)
        hosts.tick(62, beat)
        beat.close()
    assert hosts.sent == [beat]


@pytest.mark.parametrize("fails_over", [False, True])
def test_last_run_time_in_the_future_logs_instructions_that_fix_it(hosts, store_url, caplog, fails_over) -> None:
    """A clock was ten hours ahead for one run. The task waits until the user deletes its record."""
    beat = hosts.start()
    hosts.tick(0, beat)
    hosts.tick(600, beat)
    assert "in the future" not in caplog.text
    if fails_over:
        beat.close()
        beat = hosts.start()
    hosts.tick(61, beat)
    assert caplog.text.count(f"run `raftkv delete {RECORD}` and restart this beat") == 1
    assert len(hosts.sent) == 1
    said_here("delete", RECORD, "--url", store_url)
    beat.close()
    restarted = hosts.start()
    hosts.tick(61, restarted)
    hosts.tick(122, restarted)
    assert hosts.sent[1:] == [restarted]


@pytest.mark.parametrize(("status", "expected"), [(500, ["report"]), (502, [])])
def test_proxy_error_while_recording_one_task_does_not_stop_other_tasks(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, status: int, expected: list[str]
) -> None:
    """A proxy that cannot reach the store affects all tasks, so then the leader resigns."""
    beat, sent, txn = hosts.start(task="filtered"), [], hosts.db.txn
    beat.add(name="report", task="report", schedule=3_600)
    beat.send_task = lambda task, *_arguments, **_options: sent.append(task)

    def fail_one(guards: Any, changes: Any) -> Any:
        if "filtered" in repr(changes):
            raise error_of(status, b"")
        return txn(guards, changes)

    monkeypatch.setattr(hosts.db, "txn", fail_one)
    for minutes in (0, 61):
        hosts.tick(minutes, beat, beat)
    assert sent == expected


def test_each_namespace_has_its_own_leader(hosts: Hosts, db: Client, store_url: str) -> None:
    """Both beats send the run, and record it in their own folder."""
    production = hosts.start()
    with Client(store_url, namespace="staging") as hosts.db:
        staging = hosts.start()
        for minutes in (0, 61):
            hosts.tick(minutes, production, staging)
    assert hosts.sent == [production, staging]
    assert db.get(f"staging/{RECORD}").json()["total_run_count"] == 1
