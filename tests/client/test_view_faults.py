"""Views of real nodes that are killed, frozen, cut off, wiped and restored, and views in gunicorn's workers."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from raftkv_client import AsyncClient, Client
from raftkv_client import transactions as t
from raftkv_client.connections.retry_loop import clock
from raftkv_testing.deployment import Deployment, wait_for
from tests.support.cluster import PATIENCE_S, Nodes
from tests.support.commands import said_here

pytestmark = pytest.mark.long


def client_of(*nodes: Deployment) -> Client:
    return Client([f"127.0.0.1:{node.port}" for node in nodes], timeout=PATIENCE_S)


@contextmanager
def frozen(nodes: Iterable[Deployment]) -> Iterator[None]:
    pids = [pid for node in nodes for pid in node.pids()]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@contextmanager
def both_views(db: Client) -> Iterator[list[Any]]:
    """Yield a view of `f/` from each client. The event loop runs in a thread."""
    loop = asyncio.new_event_loop()
    awaited = loop.run_until_complete(AsyncClient(str(db._operations.nodes)).view("f/", interval=0.2).begin())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        with Client(str(db._operations.nodes)).view("f/", interval=0.2) as blocking:
            yield [blocking, awaited]
    finally:
        asyncio.run_coroutine_threadsafe(awaited.close(), loop).result(PATIENCE_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def wait_until_shown(views: list[Any], state: dict[str, str]) -> None:
    wait_for(lambda: all(view == state and view.connected for view in views), "the views are current", PATIENCE_S)


def wait_until_lost(views: list[Any]) -> None:
    """Call this once the store is out of reach: from now on, the views must grow older."""
    lost_at = clock()

    def are_lost() -> bool:
        for view in views:
            assert clock() - lost_at <= view.age
        return all(view.last_error and not view.connected for view in views)

    wait_for(are_lost, "the views report the loss", PATIENCE_S)


def test_view_shows_only_consistent_states_under_faults(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The node is killed, frozen, restored and wiped. Each state has more keys than a page, and other ones."""
    states: list[dict[str, str]] = [{}]
    shown: list[dict[str, str]] = []
    backup = tmp_path / "backup"
    with Deployment(tmp_path / "node", storage="lmdb").started() as node, client_of(node) as db:

        def write(number: int, keys: int = 1_010) -> dict[str, str]:
            before = {entry.key[2:] for entry in db.range("f/", keys_only=True)}
            states.append(state := {str(key): str(number) for key in range(number, number + keys)})
            gone = sorted(before - state.keys())
            db.txn(then=[*(t.delete(f"f/{key}") for key in gone), *(t.put(f"f/{key}", str(number)) for key in state)])
            return state

        with both_views(db) as views:
            for view in views:
                view.on_change(lambda _names, view=view: shown.append(dict(view.snapshot())))
            wait_until_shown(views, saved := write(1))
            assert said_here("backup", backup, "--config", node.config).returncode == 0
            wait_until_shown(views, write(2))

            node.kill_all()
            wait_until_lost(views)
            node.start()
            wait_until_shown(views, write(3))

            with frozen([node]):
                wait_until_lost(views)
            wait_until_shown(views, write(4))

            node.stop()
            shutil.rmtree(node.data)
            assert said_here("restore", backup, "--config", node.config).returncode == 0
            node.start()
            wait_until_shown(views, saved)
            assert all(view.revision > 1 << 32 for view in views)

            node.stop()
            shutil.rmtree(node.data)
            node.start()
            wait_until_shown(views, write(5, keys=3))
            assert [view.revision for view in views] == [1, 1]
    assert len(shown) >= 10
    assert all(state in states for state in shown)
    assert sum("is disconnected" in message for message in caplog.messages) >= 4


def test_paused_view_detects_a_wiped_store(tmp_path: Path) -> None:
    """None of its requests failed, and the new store has more revisions than the old one had."""
    is_asleep, wake = threading.Event(), threading.Event()
    with Deployment(tmp_path, storage="lmdb").started() as node, client_of(node) as db, db.view("f/") as flags:
        shown = []
        flags.on_change(lambda _names: (shown.append(dict(flags)), is_asleep.set(), wake.wait(PATIENCE_S)))
        db.put("f/old", "1")
        assert is_asleep.wait(PATIENCE_S)
        node.stop()
        shutil.rmtree(node.data)
        node.start()
        db.put("f/a", "1")
        revision = db.put("f/b", "1")
        wake.set()
        flags.wait_for(revision, PATIENCE_S)
        assert shown == [{"old": "1"}, {"a": "1", "b": "1"}]


def test_views_fail_over_from_a_partitioned_or_unresponsive_node(tmp_path: Path) -> None:
    """A node without its peers still answers, but makes no view younger. With a majority elsewhere, they move on."""
    nodes = Nodes(tmp_path, "pysyncobj")
    try:
        first, *others = nodes.start_cluster("one", "two", "three")
        with client_of(*others) as db:
            with both_views(client_of(first)) as views:
                with frozen(others):
                    wait_until_lost(views)
                db.put("f/a", "1")
                wait_until_shown(views, {"a": "1"})
            with both_views(client_of(first, *others)) as views, frozen([first]):
                db.put("f/a", "2")
                wait_until_shown(views, {"a": "2"})
    finally:
        nodes.close()


APPLICATION = """
import json, os
from raftkv_client import Client

flags = Client().view("f/")

def app(environ, respond):
    respond("200 OK", [])
    return [json.dumps([os.getpid(), flags.connected, dict(flags.snapshot())]).encode()]
"""


def test_view_created_before_gunicorn_forks_keeps_updating_in_workers(
    db: Client, served: Any, tmp_path: Path
) -> None:
    """That includes a worker that replaces one that died."""
    (tmp_path / "application.py").write_text(APPLICATION)
    environ = {**os.environ, "RAFTKV_URL": f"127.0.0.1:{served.port}", "HOME": str(tmp_path)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = ["--preload", "--bind", f"fd://{listener.fileno()}"]
        command = [sys.executable, "-m", "gunicorn", *options, "application:app"]
        with subprocess.Popen(command, cwd=tmp_path, env=environ, pass_fds=[listener.fileno()]) as master:

            def ask() -> list[Any]:
                with urlopen(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=PATIENCE_S) as answer:
                    return json.load(answer)

            try:
                assert ask()[2] == {}
                for value in ("1", "2"):  # the second after the worker has been replaced
                    db.put("f/a", value)
                    wait_for(lambda value=value: ask()[1:] == [True, {"a": value}], "the worker's view", PATIENCE_S)
                    os.kill(worker := ask()[0], signal.SIGKILL)
                    wait_for(lambda worker=worker: not Path(f"/proc/{worker}").exists(), "its end", PATIENCE_S)
            finally:
                master.terminate()
