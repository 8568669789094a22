"""The ways in which people share an SQLite file, on a `file:` store and without any set-up."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftkv_client import Client
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.ops.local.programs import RAFTKV, SESSION, python, started

pytestmark = pytest.mark.long

WEB_APP = """
import os
from raftkv_client import Client

db = Client("file:./store", timeout=3_600)
db.add("imports")  # like settings that are read at import

def count():
    with db.lock("counter", ttl=600):
        number = int(entry.text) + 1 if (entry := db.get("count")) else 1
        db.put("count", str(number))
    return str(number).encode()

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [count()]

async def asgi(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": count()})
"""
CELERY_APP = """
from celery import Celery
from raftkv_client import Client

db = Client("file:./store", timeout=3_600)
db.add("imports")
app = Celery(broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue"}
app.conf.beat_schedule = {"count": {"task": "count", "schedule": 1}}

@app.task(name="count")
def count():
    with db.lock("counter", ttl=600):
        db.add("count")
"""


@contextmanager
def running(folder: Path, *words: str, fds: tuple[int, ...] = ()) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-m", *words], cwd=folder, pass_fds=fds) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def web_server(folder: Path, command: str) -> Iterator[int]:
    """Yield its port."""
    (folder / "web.py").write_text(WEB_APP)
    with (
        socket.create_server(("127.0.0.1", 0)) as sock,
        running(folder, *command.format(fd=sock.fileno()).split(), fds=(sock.fileno(),)),
    ):
        yield sock.getsockname()[1]


def ask(port: int) -> int:
    connection = HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)
    connection.request("GET", "/")
    with connection.getresponse() as answer:
        count = int(answer.read())
    connection.close()
    return count


def read_number(db: Client, key: str) -> int:
    return int(entry.text) if (entry := db.get(key)) else 0


@pytest.mark.parametrize(
    "command",
    [
        "gunicorn web:wsgi --workers 4 --timeout 0 --no-control-socket --bind fd://{fd}",
        "gunicorn web:wsgi --workers 4 --timeout 0 --no-control-socket --bind fd://{fd} --preload",
        "uvicorn web:asgi --workers 4 --timeout-worker-healthcheck 600 --lifespan off --fd {fd}",
    ],
    ids=["gunicorn", "preload", "uvicorn"],
)
def test_four_workers_share_a_file_store(command: str, tmp_path: Path) -> None:
    """Every request is answered, and the lock lets one count at a time."""
    with web_server(tmp_path, command) as port, ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(ask, [port] * 60)) == [*range(1, 61)]


def test_reloader_and_its_children_share_a_file_store(tmp_path: Path) -> None:
    """Its watching parent has the store open, and each new child uses it too."""
    (tmp_path / "serve.py").write_text(
        "import sys, uvicorn, web\n"
        "if __name__ == '__main__':\n"
        "    uvicorn.run('web:asgi', fd=int(sys.argv[1]), reload=True, lifespan='off')\n"
    )
    with web_server(tmp_path, "serve {fd}") as port, Client(f"file:{tmp_path / 'store'}", timeout=DEADLINE_S) as db:
        assert ask(port) == 1
        (tmp_path / "web.py").write_text(WEB_APP.replace("+ 1", "+ 10") + "db.put('reloaded', '')\n")
        wait_for(lambda: db.get("reloaded"), "the reload")
        assert ask(port) == 11


def test_celery_worker_and_beat_share_a_file_store(tmp_path: Path) -> None:
    """Beat's scheduler and the worker's forks all use the store."""
    (tmp_path / "jobs.py").write_text(CELERY_APP)
    (tmp_path / "queue").mkdir()
    with (
        running(
            tmp_path, "celery", "-A", "jobs", "worker", "--concurrency=2", "--without-mingle", "--without-gossip"
        ),
        running(tmp_path, "celery", "-A", "jobs", "beat"),
        Client(f"file:{tmp_path / 'store'}", timeout=DEADLINE_S) as db,
    ):
        wait_for(lambda: read_number(db, "count") >= 3, "three runs of the task")
        assert read_number(db, "imports") == 2


def test_two_cron_jobs_share_a_new_file_store(tmp_path: Path) -> None:
    """They start together on a new folder, and run one after the other."""
    job = ["sh", "-c", f"mkdir {tmp_path}/inside && echo ran && rmdir {tmp_path}/inside"]
    with ExitStack() as stack:
        words = (*RAFTKV, "lock", "nightly", "--url", f"file:{tmp_path / 'store'}", "--", *job)
        for each in [stack.enter_context(started(*words)) for _ in range(2)]:
            output, errors = each.communicate(timeout=DEADLINE_S)
            assert (each.returncode, output) == (0, "ran\n"), errors


def test_command_shares_a_file_store_with_a_running_program(tmp_path: Path) -> None:
    """It reads what the program wrote, and the program goes on."""
    with started("-c", SESSION, f"file:{tmp_path}") as program:
        assert program.stdout.readline() == "1\n"
        status, output, errors = python(*RAFTKV, "get", "count", "--url", f"file:{tmp_path}")
        assert (status, output.strip(), errors) == (0, "1", "")
        assert program.communicate("\n", timeout=DEADLINE_S) == ("2\n", "")
