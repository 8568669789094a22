"""The integrations in real processes, through kills, pauses and a lost leader of the store."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from urllib.request import urlopen

import pytest

from raftkv_client import Client
from raftkv_client.transactions import put
from raftkv_testing.deployment import wait_for
from raftkv_testing.local_cluster import LocalCluster

pytestmark = pytest.mark.long

NOTE = """
import os

def note(what):
    with open("runs", "a") as file:
        file.write(f"{os.getpid()} {what}\\n")
"""
CELERY = """
from celery import Celery, signals

app = Celery("shop", broker="memory://")
app.conf.update(raftkv_ttl=3, beat_schedule={"report": {"task": "report", "schedule": 0.25}})
signals.after_task_publish.connect(lambda **_: note(beat.schedule["report"].total_run_count), weak=False)
signals.beat_init.connect(lambda sender, **_: globals().update(beat=sender.scheduler), weak=False)
"""
APSCHEDULER = """
from apscheduler.events import EVENT_JOB_SUBMITTED
from apscheduler.schedulers.background import BackgroundScheduler
from raftkv_client.contrib.apscheduler import JobStore

def note_runs(event):
    for each in event.scheduled_run_times:
        note(round(each.timestamp() * 4))

scheduler = BackgroundScheduler(
    jobstores={"default": JobStore("jobs/", ttl=3)},
    job_defaults={"misfire_grace_time": None, "coalesce": False, "max_instances": 99},
)
scheduler.add_listener(note_runs, EVENT_JOB_SUBMITTED)
scheduler.add_job("time:time", "interval", seconds=0.25, start_date="2020-01-01", id="job", replace_existing=True)
scheduler.start()

def app(environ, start_response):
    raise NotImplementedError
"""
PRELOADED = """
import threading
from apscheduler.schedulers.background import BackgroundScheduler
from raftkv_client import Client
from raftkv_client.contrib.apscheduler import JobStore

asks, has_forked = threading.Event(), threading.Event()

class Slow(Client):
    def leader(self, name):
        asks.set()
        has_forked.wait()
        return super().leader(name)

scheduler = BackgroundScheduler(jobstores={"default": JobStore("jobs/", Slow())})
scheduler.start()
asks.wait()
if not os.fork():
    scheduler.add_job(note, args=[os.getppid()], misfire_grace_time=None)
    raise SystemExit
has_forked.set()
threading.Event().wait()
"""
EXITING = """
import threading, time
from apscheduler.schedulers.background import BackgroundScheduler
from raftkv_client.contrib.apscheduler import JobStore

runs = threading.Event()

def work():
    runs.set()
    time.sleep(600)

scheduler = BackgroundScheduler(jobstores={"default": JobStore("jobs/", ttl=600)})
scheduler.add_job(work, misfire_grace_time=None)
scheduler.start()
runs.wait()
note(1)
"""
SETTINGS = """
import threading
from pydantic_settings import BaseSettings
from raftkv_client.contrib.pydantic_settings import LiveSettings, SettingsSource

class Settings(BaseSettings):
    low: int = 0
    high: int = 0

    @classmethod
    def settings_customise_sources(cls, settings_cls, **sources):
        return (SettingsSource(settings_cls, "shop/"),)

live = LiveSettings(Settings)
live.on_change(lambda settings: note(settings.low if settings.low == settings.high else -1))
note(live.current.low)
threading.Event().wait()
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=3) as made:
        yield made


@pytest.fixture
def store(cluster: LocalCluster) -> LocalCluster:
    cluster.reset()
    return cluster


@contextmanager
def program(store: LocalCluster, folder: Path, code: str, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    (folder / "shop.py").write_text(NOTE + code)
    (folder / "runs").touch()
    environ = {**os.environ, "RAFTKV_URL": store.url}
    with subprocess.Popen([sys.executable, *words], cwd=folder, env=environ, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def runs_in(folder: Path) -> list[tuple[int, int]]:
    """The process and the number of each run."""
    return [(int(line.split()[0]), int(line.split()[1])) for line in (folder / "runs").read_text().splitlines()]


def kill_leader(store: LocalCluster) -> Callable[[], None]:
    """Kill the store's leader; return the function that starts it again."""
    name = wait_for(lambda: status_of(store.nodes[0].url)["leader"], "a leader")
    (node,) = (each for each in store.nodes if each.name == name)
    node.kill()
    return node.start


def status_of(url: str) -> dict[str, str]:
    with urlopen(f"{url}/v1/status") as answer:
        return json.load(answer)


def disturb(store: LocalCluster, folder: Path) -> list[int]:
    """Pause the process that leads, kill the store's leader, and kill the next process. Returns the runs' numbers."""

    def next_runner(*but: int) -> int:
        seen = len(runs_in(folder))
        return wait_for(lambda: [pid for pid, _run in runs_in(folder)[seen:] if pid not in but][2:], "runs")[-1]

    paused = next_runner()
    os.kill(paused, signal.SIGSTOP)
    next_runner(paused)
    os.kill(paused, signal.SIGCONT)
    restart = kill_leader(store)
    killed = next_runner()
    restart()
    os.kill(killed, signal.SIGKILL)
    next_runner(killed)
    return sorted(run for _pid, run in runs_in(folder))


def gaps(runs: list[int]) -> int:
    assert len(set(runs)) == len(runs), "a run was repeated"
    return sum(later != earlier + 1 for earlier, later in pairwise(runs))


def test_celery_beat_sends_each_run_once(store: LocalCluster, tmp_path: Path) -> None:
    """Only the kill may lose one, between its record and its message. No two are closer than their interval."""
    with ExitStack() as stack, Client(store.url) as db:
        for _host in range(3):
            stack.enter_context(
                program(store, tmp_path, CELERY, "-m", "celery", "-A", "shop", "beat", "-S", "raftkv")
            )
        assert gaps(disturb(store, tmp_path)) <= 1
        records = [json.loads(version.value) for version in db.history("celery-beat/shop/report")]
    times = [datetime.fromisoformat(record["last_run_at"]).timestamp() for record in records]
    assert len(times) > 10
    assert all(later - earlier > 0.249 for later, earlier in pairwise(times))


def test_stopped_beat_resigns_leadership(store: LocalCluster, tmp_path: Path) -> None:
    """It leaves the election as it ends."""
    code = CELERY.replace("raftkv_ttl=3", "raftkv_ttl=600")
    with program(store, tmp_path, code, "-m", "celery", "-A", "shop", "beat", "-S", "raftkv") as beat:
        wait_for(lambda: runs_in(tmp_path), "a run")
        beat.terminate()
        assert beat.wait() == 0
    assert store.client.leader("celery-beat/shop") is None


def test_workers_of_gunicorn_run_each_job_once(store: LocalCluster, tmp_path: Path) -> None:
    """Every worker adds the job when it starts, also the one that replaces the killed worker."""
    with ExitStack() as stack:
        for host in range(3):
            options = ("--workers", "2", "--timeout", "0", "--bind", f"unix:{host}.sock", "--no-control-socket")
            stack.enter_context(program(store, tmp_path, APSCHEDULER, "-m", "gunicorn", *options, "shop:app"))
        assert gaps(disturb(store, tmp_path)) <= 1


def test_worker_forked_during_a_request_can_add_jobs(store: LocalCluster, tmp_path: Path) -> None:
    """As with `gunicorn --preload`: the scheduler's thread stays in the parent, which runs the job."""
    with program(store, tmp_path, PRELOADED, "shop.py") as parent:
        assert wait_for(lambda: runs_in(tmp_path), "a run") == [(parent.pid, parent.pid)]


def test_exiting_process_gives_up_leadership_before_its_running_job_finishes(
    store: LocalCluster, tmp_path: Path
) -> None:
    """Its executor takes no more jobs, so each run that it recorded would be lost."""
    with program(store, tmp_path, EXITING, "shop.py") as process:
        wait_for(lambda: runs_in(tmp_path), "a run")
        wait_for(lambda: store.client.leader("jobs") is None, "the end of its term")
        assert process.poll() is None


def test_live_settings_keep_updating_after_sigstop_and_leader_failure(store: LocalCluster, tmp_path: Path) -> None:
    """Keys that change together are never seen apart."""

    def change(number: int) -> None:
        store.client.txn([], [put("shop/low", str(number)), put("shop/high", str(number))])

    def sees(number: int) -> None:
        wait_for(lambda: number in (run for _pid, run in runs_in(tmp_path)), f"the settings {number}")

    with program(store, tmp_path, SETTINGS, "shop.py") as process:
        sees(0)
        process.send_signal(signal.SIGSTOP)
        for number in range(1, 21):
            change(number)
        kill_leader(store)
        process.send_signal(signal.SIGCONT)
        sees(20)
        change(21)
        sees(21)
    seen = [run for _pid, run in runs_in(tmp_path)]
    assert seen == sorted(set(seen))
