"""What works on every system. `test_other_systems.py` runs this file there, without any `conftest.py`."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from raftkv_client import AsyncClient, Client, Held, Unavailable
from raftkv_core.system import IS_LINUX
from raftkv_testing.waiting import DEADLINE_S, wait_for

RAFTKV = ("-m", "raftkv_server.cli")
SESSION = """if True:
    import sys, raftkv_client
    with raftkv_client.Client(sys.argv[1], timeout=3_600) as db:
        print(db.add("count"))
        for line in sys.stdin:
            print(db.add("count"))
"""
"""A program that counts at its start, and for each line that it gets."""


@contextmanager
def started(*words: object) -> Iterator[Any]:
    command, pipe = [sys.executable, "-u", *map(str, words)], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, encoding="utf-8") as process:
        try:
            yield process
        finally:
            process.kill()


def python(*words: object) -> tuple[int, str, str]:
    with started(*words) as process:
        output, errors = process.communicate(timeout=DEADLINE_S)
        return process.returncode, output, errors


def free_port() -> int:
    if IS_LINUX:
        from raftkv_testing.ports import free_http_port

        return free_http_port(1)
    return int(os.environ["TEST_HTTP_PORT"])


def server_pid(folder: Path) -> int:
    return int((folder / "raftkv-sharing/server/lock").read_text())


def size_of(folder: Path) -> int:
    return sum(each.stat().st_size for each in folder.rglob("*"))


@pytest.mark.parametrize("scheme", ["file", "memory"])
def test_clients_share_one_store(scheme: str, tmp_path: Path) -> None:
    """Both kinds of clients see each other's keys and locks, also after all of them were closed."""
    url, value = f"{scheme}:{tmp_path / 'grüß 漢'}", bytes(range(256))

    async def contend() -> int:
        async with AsyncClient(url, timeout=DEADLINE_S) as other:
            with pytest.raises(Held):
                await other.lock("job", ttl=600, wait=0).__aenter__()
            return await other.put("a/b", value)

    with Client(url, timeout=DEADLINE_S) as db, db.view("a/", decode=bytes) as view, db.lock("job", ttl=600):
        view.wait_for(asyncio.run(contend()))
        assert dict(view) == {"b": value}
    with Client(url, timeout=DEADLINE_S) as db, Client(f"{url}2", timeout=DEADLINE_S) as another:
        assert [each.value for each in db.range("a/")] == [value]
        assert another.get("a/b") is None


@pytest.mark.long
def test_acknowledged_writes_survive_a_kill(tmp_path: Path) -> None:
    """The next process finds every write that a killed one had acknowledged."""
    url = f"file:{tmp_path}"
    code = "import sys, raftkv_client\ndb = raftkv_client.Client(sys.argv[1])\nwhile True: print(db.add('count'))"
    with Client(url, timeout=DEADLINE_S) as db, started("-c", code, url) as writer:
        assert [writer.stdout.readline() for _ in range(300)][-1] == "300\n", writer.stderr.read()
        writer.kill()
        acknowledged = 300 + len(writer.stdout.readlines())
        writer.wait()
        assert db.add("count") - acknowledged in (1, 2)


def test_a_second_process_shares_the_store(tmp_path: Path) -> None:
    """It waits for the first one's lock, which outlasts the hand-over, and the last to close frees the folder."""
    folder = tmp_path / "grüß 漢"
    code = """if True:
        import sys, raftkv_client
        with raftkv_client.Client(sys.argv[1], timeout=3_600) as db, db.lock("job", ttl=600):
            print(db.add("count"))
    """
    with Client(f"file:{folder}", timeout=DEADLINE_S) as db, ExitStack() as stack:
        with db.lock("job", ttl=600) as lock:
            claims = stack.enter_context(closing(db.watch("locks/job/")))
            second = stack.enter_context(started("-c", code, f"file:{folder}"))
            wait_for(lambda: claims.wait(5) or second.poll() is not None, "the second process")
            assert db.txn([lock.fence]).succeeded
            assert db.add("count") == 1
        assert second.communicate(timeout=DEADLINE_S) == ("2\n", "")
    shutil.copytree(folder, tmp_path / "copy", copy_function=shutil.copy)  # Wine lacks the call of `copy2`
    shutil.rmtree(folder)
    with Client(f"file:{tmp_path / 'copy'}", timeout=DEADLINE_S) as db:
        assert db.add("count") == 3


@pytest.mark.long
def test_a_killed_server_is_replaced(tmp_path: Path) -> None:
    """The next call starts another, which has every acknowledged write and the held lock."""
    url = f"file:{tmp_path}"
    with Client(url, timeout=DEADLINE_S) as db, db.lock("job", ttl=600) as lock:
        assert python(*RAFTKV, "put", "count", "1", "--url", url)[0] == 0
        with started("-c", SESSION, url) as other:
            assert other.stdout.readline() == "2\n", other.stderr.read()
            assert db.add("count") == 3
            os.kill(killed := server_pid(tmp_path), getattr(signal, "SIGKILL", signal.SIGTERM))
            assert db.add("count") == 4
            assert server_pid(tmp_path) != killed
            assert db.txn([lock.fence]).succeeded
            assert other.communicate("\n", timeout=DEADLINE_S) == ("5\n", "")


@pytest.mark.long
def test_deleting_lock_files_does_not_allow_a_second_writer(tmp_path: Path) -> None:
    """Windows refuses to remove them; elsewhere the second process shares the store as usual."""
    with Client(url := f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.add("count")
        for file in tmp_path.rglob("lock"):
            with suppress(PermissionError):
                file.unlink()
        with started("-c", SESSION, url) as other:
            assert other.stdout.readline() == "2\n", other.stderr.read()
            assert db.add("count") == 3


@pytest.mark.long
def test_store_size_on_disk_starts_small_and_grows_with_the_data(tmp_path: Path) -> None:
    """Neither writes nor restarts enlarge a small store much, and the log's reserve follows a large one."""
    db = Client(f"file:{tmp_path}", timeout=DEADLINE_S)
    for _ in range(4):
        with db:
            for number in range(400):
                db.put(f"key{number % 50}", "value")
        assert size_of(tmp_path) < 5_000_000
    with db:
        for number in range(40):
            db.put(f"large/{number:02}", bytes([number]) * 1_000_000)
        wait_for(lambda: (tmp_path / "node1/data/log/reserve").stat().st_size >= 1 << 20, "a larger reserve")
    with db:
        assert [each.value.count(number) for number, each in enumerate(db.range("large/"))] == [1_000_000] * 40


@pytest.mark.parametrize("scheme", ["file", "memory"])
@pytest.mark.long
def test_program_exits_cleanly_without_close(scheme: str, tmp_path: Path) -> None:
    """The store outlasts the main thread, serves exit handlers, and ends without a word or a temporary file."""
    code = """if True:
        import atexit, sys, tempfile, threading, raftkv_client
        tempfile.tempdir = sys.argv[2]
        def use():
            db.add("count")
            print(*[each.text for each in db.range(limit=1000)])
        atexit.register(use)
        db = raftkv_client.Client(sys.argv[1])
        view = db.view("other/")
        threading.Thread(target=lambda: (threading.main_thread().join(), use())).start()
    """
    assert python("-c", code, f"{scheme}:{tmp_path / 'store'}", tmp_path) == (0, "1\n2\n", "")
    assert {each.name for each in tmp_path.iterdir()} <= {"store"}


@pytest.mark.long
def test_commands_accept_a_file_url(tmp_path: Path) -> None:
    """Those of both listeners do. Off Linux, `lock` says what it cannot promise."""
    url = f"--url=file:{tmp_path / 'store'}"
    assert python(*RAFTKV, "put", "漢*", "b", url) == (0, "revision 1\n", "")
    assert "漢*" in python(*RAFTKV, "ls", url)[1]
    assert python(*RAFTKV, "backup", tmp_path / "backup", url)[0] == 0
    status, _output, errors = python(*RAFTKV, "lock", "job", url, "--", sys.executable, "-c", "exit(42)")
    assert (status, "keeps running if raftkv is killed" in errors) == (42, not IS_LINUX)


@pytest.mark.long
def test_up_serves_an_existing_file_store_over_http(tmp_path: Path) -> None:
    """The node serves the keys and the console, and exits on SIGTERM. Off Linux, `up` needs no option."""
    port, options = free_port(), ["--single-process"] * IS_LINUX
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.add("count")
    with started(*RAFTKV, "up", "--data-dir", tmp_path, "--http-port", port, *options) as up:
        assert "in one process" in up.stdout.readline(), up.stderr.read()
        assert any("/console/" in line for line in up.stdout), up.stderr.read()
        with Client(f"127.0.0.1:{port}", timeout=DEADLINE_S) as remote:
            assert remote.add("count") == 2
        for at, path in ((port, "/console/"), (port, "/metrics"), (port - 2080, "/v1/settings")):
            connection = HTTPConnection("127.0.0.1", at)
            connection.request("GET", path)
            with connection.getresponse() as answer:
                assert answer.status == 200, answer.read()
            connection.close()
        assert "node1" in python(*RAFTKV, "status", f"--url=127.0.0.1:{port}")[1]
        up.terminate()
        assert up.wait(DEADLINE_S) == (1 if os.name == "nt" else 0)  # Windows kills it
    with db:
        assert db.add("count") == 3


@pytest.mark.long
def test_unsupported_cluster_commands_fail_with_a_one_line_error(tmp_path: Path) -> None:
    """Nothing is created."""
    commands = [["up", "--single-process", "--nodes=3", "--data-dir"], *([] if IS_LINUX else [["serve"], ["init"]])]
    for words in commands:
        status, _output, errors = python(*RAFTKV, *words, tmp_path / "new")
        assert (status, errors.count("\n")) == (2, 1)
        assert ("needs several processes" if IS_LINUX else "needs Linux") in errors
    assert not [*tmp_path.iterdir()]


@pytest.mark.long
def test_pytest_fixture_runs_a_restartable_node(raftkv: Any) -> None:
    """The node keeps its keys over a restart, and clients fail over to it from an address that refuses."""
    raftkv.client.add("count")
    raftkv.nodes[0].kill()
    raftkv.start()
    urls = [f"127.0.0.1:{free_port()}", raftkv.url]

    async def add() -> int:
        async with AsyncClient(urls, timeout=DEADLINE_S) as db:
            return await db.add("count")

    with Client(urls, timeout=DEADLINE_S) as db:
        assert (db.add("count"), asyncio.run(add())) == (2, 3)
    with pytest.raises(Unavailable, match="nothing answers"):
        Client(urls[0]).get("count")


@pytest.mark.long
def test_command_is_terminated_when_its_lock_is_lost(raftkv: Any) -> None:
    """Otherwise the command would keep its output open."""
    job = [sys.executable, "-uc", "import time; print('runs'); time.sleep(600)"]
    with started(*RAFTKV, "lock", "job", "--ttl=6", f"--url={raftkv.url}", "--", *job) as holder:
        assert holder.stdout.readline() == "runs\n"
        raftkv.reset()
        assert "was lost" in holder.communicate(timeout=DEADLINE_S)[1]
        assert holder.returncode == 1
