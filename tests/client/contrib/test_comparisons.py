"""Each integration does what its library's own part does, under the same random schedules, edits and restarts."""

from __future__ import annotations

import json
from datetime import datetime, timedelta, timezone
from pathlib import Path
from random import Random
from typing import Any

import pytest
from apscheduler.events import EVENT_JOB_EXECUTED
from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.jobstores.memory import MemoryJobStore
from celery import Celery
from celery.beat import PersistentScheduler
from celery.schedules import crontab
from pydantic import ValidationError, create_model
from pydantic_settings import BaseSettings, JsonConfigSettingsSource

from raftkv_client import Client
from raftkv_client.contrib.apscheduler import JobStore
from raftkv_client.contrib.celery import Scheduler
from raftkv_client.contrib.pydantic_settings import SettingsSource
from tests.client.contrib.schedulers import JOB, ByHand
from tests.support.commands import said_here

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))]
pytestmark = pytest.mark.parametrize("seed", SEEDS)

START = datetime(2030, 3, 29, 0, 0, 7, tzinfo=timezone.utc)
"""Two days before Berlin changes its clocks."""
ZONES = ["Europe/Berlin", "Europe/Paris", "Asia/Tokyo"]


def tasks_sent(kind: Any, seed: int, db: Client, file: Path) -> list[tuple[datetime, str]]:
    random, now, sent, plans, zone = Random(seed), START, [], {}, ZONES[0]

    def clock() -> datetime:
        return now.astimezone(app.timezone)

    for _deploy in range(10):
        plans.pop(random.choice("abcd"), None)
        plans[random.choice("abcd")] = random.choice([3_600, 90_000, (30, 2), (0, "*/6"), (0, 0, "*", 1)])
        zone = random.choice([zone] * 6 + ZONES)
        app = Celery("shop", broker="memory://")  # entries that come from the file use the current app
        app.conf.update(raftkv_client=db, raftkv_ttl=600, timezone=zone, result_expires=None)
        app.conf.beat_schedule = {
            name: {"task": name, "schedule": crontab(*plan) if isinstance(plan, tuple) else plan}
            for name, plan in plans.items()
        }
        app.now = clock
        beat = kind(app, schedule_filename=str(file))
        beat.send_task = lambda name, *_arguments, **_options: sent.append((clock(), name))
        for _turn in range(4):
            for _tick in range(10):
                beat.tick()
            now += timedelta(minutes=random.choice([7, 61, 400, 1_500]))
        beat.close()
    return sorted(sent)


def test_beat_matches_celerys_default_scheduler(seed: int, db: Client, tmp_path: Path) -> None:
    """Deploys add, change, remove and restore tasks, and change the time zone."""
    own = tasks_sent(PersistentScheduler, seed, db, tmp_path / "schedule")
    assert own
    assert tasks_sent(Scheduler, seed, db, tmp_path / "unused") == own


class Lasting(MemoryJobStore):
    def shutdown(self) -> None:
        """Keep the jobs, as a database does."""


def edit(scheduler: Any, random: Random, now: datetime) -> None:
    name, later = random.choice("abc"), now + timedelta(minutes=random.randrange(-60, 600))
    trigger = random.choice(
        [
            {"trigger": "date", "run_date": later},
            {"trigger": "interval", "hours": random.choice([1, 5]), "start_date": START},
            {"trigger": "cron", "hour": random.choice(["2", "*/3"]), "timezone": random.choice(ZONES)},
        ]
    )
    given = random.choice([{}, {"replace_existing": True, "next_run_time": random.choice([later, later, None])}])
    random.choice(
        [
            *[lambda: scheduler.add_job(JOB, id=name, coalesce=random.random() < 0.5, **trigger, **given)] * 4,
            lambda: scheduler.reschedule_job(name, **trigger),
            lambda: scheduler.modify_job(name, next_run_time=later),
            lambda: scheduler.modify_job(name, name="renamed"),
            lambda: scheduler.pause_job(name),
            lambda: scheduler.resume_job(name),
            lambda: scheduler.remove_job(name),
        ]
    )()


def jobs_run(store: Any, seed: int, db: Client, patch: pytest.MonkeyPatch) -> list[Any]:
    random, now, seen, runs = Random(seed), START, [], []

    class Clock(datetime):
        @classmethod
        def now(cls, tz: Any = None) -> Any:
            return now.astimezone(tz)

    patch.setattr("apscheduler.schedulers.base.datetime", Clock)
    patch.setattr("raftkv_client.contrib.apscheduler._TIME_SLICE_S", 600)
    for _restart in range(4):
        options = {"executors": {"default": {"type": "debug"}}, "job_defaults": {"misfire_grace_time": None}}
        scheduler = ByHand(jobstores={"default": store}, timezone=timezone.utc, **options)
        scheduler.db = db
        scheduler.add_listener(lambda run: runs.append((run.job_id, str(run.scheduled_run_time))), EVENT_JOB_EXECUTED)
        scheduler.start()
        for _turn in range(10):
            try:
                edit(scheduler, random, now)
            except (ConflictingIdError, JobLookupError) as error:
                seen.append(type(error))
            now += timedelta(minutes=random.choice([7, 61, 400]))
            (scheduler.turn if isinstance(store, JobStore) else scheduler._process_jobs)()
            seen += [sorted(runs), [(job.id, job.name, str(job.next_run_time)) for job in scheduler.get_jobs()]]
        scheduler.shutdown()
    assert runs
    return seen


def test_job_store_matches_apschedulers_own_store(seed: int, db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs, errors and lists agree. `replace_existing` without a time is left out: it differs on purpose."""
    own = jobs_run(Lasting(), seed, db, monkeypatch)
    assert jobs_run(JobStore("jobs/", db, ttl=600), seed, db, monkeypatch) == own


LEAVES = [
    (int, [0, -7, 2**70, "5", "many"]),
    (float, [1.5, 2, 1e-9]),
    (bool, [True, False, "yes"]),
    (str, ["", "null", "1.10", "grüß", '{"a": 1}']),
    (str | None, [None, "None"]),
    (int | str, [1, "1"]),
    (list[int] | None, [[], [1, 2], None]),
    (Any, [None, "[1]", {"A": {"b": None}}, {}]),
]


def random_field(random: Random, depth: int, base: Any = None) -> tuple[Any, Any]:
    """Return a type, and a value that mostly fits it."""
    if not base and (not depth or random.random() < 0.6):
        kind, values = random.choice(LEAVES)
        return kind, random.choice(values)
    if not base and random.random() < 0.4:
        kind, value = random_field(random, depth - 1)
        return dict[str, kind], dict.fromkeys(random.sample(["EU", "eu", "a b"], random.randrange(3)), value)
    fields = {name: random_field(random, depth - 1) for name in ("port", "port_range", "maxSize")}
    model = create_model("Model", __base__=base, **{name: (kind, "unset") for name, (kind, _) in fields.items()})
    return model, {name: fields[name][1] for name in random.sample([*fields], random.randint(1, 3))}


def test_typed_settings_source_matches_pydantics_json_file_source(
    seed: int, db: Client, served: Any, tmp_path: Path
) -> None:
    """Random models are imported, each over the last. Invalid files give the same errors in both sources."""
    random, file, sources = Random(seed), tmp_path / "app.json", []

    class Base(BaseSettings, validate_default=False):
        @classmethod
        def settings_customise_sources(cls, settings_cls, **_sources):
            return (sources.pop(),)

    def read(source: Any) -> object:
        sources.append(source)
        try:
            return json.dumps(source.settings_cls().model_dump(warnings=False), sort_keys=True)
        except ValidationError as error:
            return {(each["loc"], each["type"]) for each in error.errors()}

    for _model in range(10):
        model, values = random_field(random, 3, Base)
        file.write_text(json.dumps(values))
        done = said_here(
            "import", file, "--typed", "--prefix=a/", "--prune", "--yes", f"--url=127.0.0.1:{served.port}"
        )
        assert done.returncode == 0, done.stderr
        assert read(SettingsSource(model, "a/", db, typed=True)) == read(JsonConfigSettingsSource(model, file)), (
            values
        )
