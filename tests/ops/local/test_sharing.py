"""Several processes on one `file:` store: the hand-over, the server's life and rights, and processes that stall."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest

from raftkv_client import AsyncClient, Client, Unavailable
from raftkv_core import system
from raftkv_ops.local import launch, stores
from raftkv_ops.local.launch import launch_server
from raftkv_ops.local.server import _acquire_server_lock
from raftkv_ops.local.server_connection import Listener, Purpose, dial
from raftkv_ops.local.store_layout import StoreFolder
from raftkv_server.process.datadir import DirectoryLock, Layout
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.ops.local.programs import RAFTKV, SESSION, python, server_pid, started

pytestmark = pytest.mark.long
NOBODY = 65534


@contextmanager
def other_program(folder: Path) -> Iterator[Any]:
    """Start a program that has counted once, and keeps the store open."""
    with started("-c", SESSION, f"file:{folder}") as program:
        assert program.stdout.readline(), program.stderr.read()
        yield program


def client(folder: Path) -> Client:
    return Client(f"file:{folder}", timeout=DEADLINE_S)


def wait_for_end(server: psutil.Process) -> None:
    def has_ended() -> bool:
        try:
            return server.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    wait_for(has_ended, "the server's end")


def test_requests_survive_the_switch_to_a_background_server(tmp_path: Path) -> None:
    """Each write in flight is applied once, a watch gets each change once, and a waiter gets its lock."""
    with client(tmp_path) as db, ThreadPoolExecutor() as pool, closing(db.watch(key="sum")) as watch:
        with db.lock("job", ttl=600):
            waiter = pool.submit(lambda: db.lock("job", ttl=600).__enter__())
            wait_for(lambda: db.line("job").waiting, "the waiter")
            second = pool.submit(python, *RAFTKV, "get", "sum", "--url", f"file:{tmp_path}")

            def count() -> list[int]:
                return [db.add("sum") for _ in iter(second.done, True)]

            sums = sorted(each for counter in [pool.submit(count) for _ in range(2)] for each in counter.result())
            assert second.result()[0] == 0
            assert not waiter.done()
        waiter.result().__exit__(None, None, None)
        assert sums == [*range(1, len(sums) + 1)]
        assert [int(each.value) for each in islice(watch, len(sums))] == sums


def test_paused_first_process_does_not_block_clients_after_handover_to_a_server(tmp_path: Path) -> None:
    """Before the handover, callers get an error with the process id. They succeed once it resumes."""

    async def add() -> int:
        async with AsyncClient(f"file:{tmp_path}") as db:
            return await db.add("count", timeout=1)

    def add_by_asyncio() -> int:
        return asyncio.run(add())

    with other_program(tmp_path) as first, client(tmp_path) as db:
        first.send_signal(signal.SIGSTOP)
        for call in (partial(db.add, "count", timeout=1), add_by_asyncio):
            with pytest.raises(Unavailable, match=f"process {first.pid} has it open") as refused:
                call()
            assert refused.value.outcome == "not_applied"
        first.send_signal(signal.SIGCONT)
        assert db.add("count") == 2
        first.send_signal(signal.SIGSTOP)
        with db.lock("job", ttl=600):
            assert db.add("count") == 3
        first.send_signal(signal.SIGCONT)
        assert first.communicate("\n", timeout=DEADLINE_S) == ("4\n", "")


def test_hosting_process_keeps_working_after_a_fork(tmp_path: Path) -> None:
    """The child's copies of the parent's connections do not hide their end, and the child may outlive the parent."""
    code = """if True:
        import os, sys, raftkv_client
        db = raftkv_client.Client(sys.argv[1], timeout=3_600)
        db.add("count")
        (has_counted, counted), (is_over, over) = os.pipe(), os.pipe()
        if os.fork():
            os.read(has_counted, 1)
            print(db.add("count"))
        else:
            db.add("count")
            os.write(counted, b"."), os.close(over), os.read(is_over, 1)
            print(db.add("count"))
            db.close()
    """
    assert python("-W", "ignore:This process", "-c", code, f"file:{tmp_path}") == (0, "3\n4\n", "")


@pytest.mark.parametrize("step", ["_start_node", "lay_out", "NodeThread", "StoreThread"])
def test_fork_during_open_inherits_no_directory_lock(tmp_path: Path, step: str) -> None:
    """The child uses the store after its parent has ended without a close, however far the opening had come."""
    code = """if True:
        import os, sys, threading, raftkv_client
        from raftkv_ops.local import in_process_host
        real = getattr(in_process_host, name := sys.argv[2])
        is_there, forked, (is_over, over) = threading.Event(), threading.Event(), os.pipe()
        setattr(in_process_host, name, lambda *words: (is_there.set(), forked.wait(), real(*words))[2])
        db = raftkv_client.Client(sys.argv[1], timeout=60)
        (opening := threading.Thread(target=db.add, args=("count",))).start()
        is_there.wait()
        if os.fork():
            forked.set(), opening.join(), os._exit(0)
        os.close(over), os.read(is_over, 1)
        with db:
            print(db.add("count"))
    """
    assert python("-W", "ignore:This process", "-c", code, f"file:{tmp_path}", step) == (0, "2\n", "")


def test_forked_child_recreates_a_store_that_its_parent_deleted(tmp_path: Path) -> None:
    """It cannot be the host itself, so its server needs the folder that was removed."""
    code = """if True:
        import os, shutil, sys, raftkv_client
        with raftkv_client.Client("file:" + sys.argv[1], timeout=3_600) as db:
            db.add("count")
            is_removed, removed = os.pipe()
            if is_child := not os.fork():
                os.close(removed), os.read(is_removed, 1)
                print(db.add("count"))
        if not is_child:
            shutil.rmtree(sys.argv[1])
    """
    assert python("-W", "ignore:This process", "-c", code, tmp_path / "store") == (0, "1\n", "")
    assert (tmp_path / "store").stat().st_mode & 0o077 == 0


def test_repeated_calls_that_time_out_launch_only_one_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each further server would slow down the first."""
    monkeypatch.setattr(stores, "launch_server", launch := Mock(return_value=Future()))
    with closing(DirectoryLock.acquire(StoreFolder(str(tmp_path)).host)), client(tmp_path) as db:

        def has_failed_after_a_launch() -> bool:
            with pytest.raises(Unavailable, match="longer timeout"):
                db.add("count", timeout=0.2)
            return launch.called

        for _ in range(3):
            wait_for(has_failed_after_a_launch, "a launch")
    launch.assert_called_once()


def test_timeout_error_does_not_name_a_stale_server_pid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user would be told to end whatever process has that id now."""
    with other_program(tmp_path), client(tmp_path) as db:
        db.add("count")
        monkeypatch.setattr(stores, "launch_server", launch := Mock(return_value=Future()))
        (server := psutil.Process(server_pid(tmp_path))).kill()
        wait_for_end(server)

        def get() -> str:
            with pytest.raises(Unavailable) as refused:
                db.get("count", timeout=0.2)
            return str(refused.value)

        wait_for(lambda: get() and launch.called, "a launch")
        assert "its server is still starting" in get()


def test_a_server_that_is_killed_while_it_starts_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller gets no error."""
    (tmp_path / "sitecustomize.py").write_text(
        "import os\nif not os.path.exists(mark := __file__ + '.killed'):\n os.mkdir(mark); os.kill(os.getpid(), 9)"
    )
    with other_program(tmp_path / "store"), client(tmp_path / "store") as db:
        monkeypatch.syspath_prepend(tmp_path)
        assert db.add("count") == 2
    assert (tmp_path / "sitecustomize.py.killed").exists()


def test_server_is_detached_and_exits_after_its_last_client(tmp_path: Path) -> None:
    """It is nobody's child, has none of its starter's files, and ends once its programs are gone, however long the
    folder's path is."""
    folder = tmp_path / ("long" * 40)
    with other_program(folder), (tmp_path / "mine").open("w") as mine, client(folder) as db:
        os.set_inheritable(mine.fileno(), True)
        assert db.add("count") == 2
        server = psutil.Process(server_pid(folder))
        assert os.getsid(server.pid) != os.getsid(0)
        assert server.ppid() != os.getpid()
        assert all(each.path.startswith(str(folder)) for each in server.open_files())
        assert not server.net_connections("inet")
        assert (folder / "raftkv-sharing").stat().st_mode & 0o077 == 0
    wait_for_end(server)
    assert "ended" in (folder / "raftkv-sharing/server.log").read_text()


@pytest.mark.parametrize("removed", ["", "raftkv-sharing", "raftkv-sharing/server/socket"])
def test_server_exits_when_its_files_are_removed(removed: str, tmp_path: Path) -> None:
    """Its programs go on with another server; after the folder's removal with a new store, and one error."""
    folder = tmp_path / "store"
    with other_program(folder), client(folder) as db:
        assert db.add("count") == 2
        server = psutil.Process(server_pid(folder))
        (folder / removed).rename(tmp_path / "away")
        wait_for_end(server)
        if not removed:
            assert not folder.exists()
            with pytest.raises(Unavailable, match="was removed"):
                db.add("count")
        assert db.add("count") == (3 if removed else 1)


def test_reopening_the_store_removes_the_socket_left_by_a_killed_server(tmp_path: Path) -> None:
    """The process hosts the store itself, and leaves no socket that would fail a copy of the folder."""
    with other_program(tmp_path), other_program(tmp_path):
        (server := psutil.Process(server_pid(tmp_path))).kill()
        wait_for_end(server)
    with client(tmp_path) as db:
        assert db.add("count") == 3
        assert Layout(tmp_path / "node1/data").lock_holder() == str(os.getpid())
        wait_for(lambda: not any(tmp_path.rglob("socket")), "the socket's removal")


def test_error_reports_the_pid_that_holds_the_directory_exclusively(tmp_path: Path) -> None:
    """`raftkv up` and release 0.1.5 hold only the directory's lock. The error does not wait for the timeout."""
    with closing(DirectoryLock.acquire(Layout(tmp_path))):
        with pytest.raises(Unavailable, match=f"process {os.getpid()};.*raftkv up --data-dir") as refused:
            client(tmp_path).get("count")
        assert not refused.value.retryable


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [("frozen", True, "cannot share it"), ("executable", "/none/python", "cannot start its")],
)
def test_server_start_failure_is_reported(
    name: str, value: object, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It gets the reason, and can still use a server that another program has started."""
    with other_program(tmp_path), client(tmp_path) as db:
        with monkeypatch.context() as patch:
            patch.setattr(sys, name, value, raising=False)
            with pytest.raises(Unavailable, match=reason):
                db.add("count")
        with other_program(tmp_path):
            monkeypatch.setattr(sys, name, value, raising=False)
            assert db.add("count") == 3


def test_second_process_fails_on_a_missing_plugin_while_the_first_keeps_working(tmp_path: Path) -> None:
    """The second process is told what it lacks, and the first keeps the store."""
    with other_program(tmp_path) as first:
        file = tmp_path / "node1/raftkv.toml"
        file.write_text(file.read_text() + '[write_check]\nuse = ["absent"]\n')
        with pytest.raises(Unavailable, match=r"cannot start its server.*absent"):
            client(tmp_path).add("count")
        assert first.communicate("\n", timeout=DEADLINE_S) == ("2\n", "")


@pytest.mark.needs("root")
def test_server_started_by_root_runs_as_the_owner_of_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also when root is alone. The server has none of root's groups or variables, and every file is the owner's."""
    monkeypatch.setenv("SECRET_OF_ROOT", "1")
    with tempfile.TemporaryDirectory() as parent:  # pytest's own are closed to other users
        os.chown(parent, NOBODY, 0)
        folder = Path(parent, "store")
        # If this Python is in a folder that only root can read, the store stays root's.
        owner = 0 if launch.is_closed_to_owner(sys.executable, StoreFolder(str(folder))) else NOBODY
        with client(folder) as db:
            assert db.add("count") == 1
            if owner == NOBODY:
                server = psutil.Process(server_pid(folder))
                assert {*server.uids(), *server.gids()} == {NOBODY}
                assert "SECRET_OF_ROOT" not in server.environ()
            assert {each.stat().st_uid for each in folder.rglob("*")} == {owner}
        assert {each.stat().st_uid for each in folder.rglob("*")} == {owner}


@pytest.mark.needs("root")
def test_symlink_to_a_root_directory_does_not_run_the_server_as_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would write its log wherever the store's owner points it."""
    (folder := tmp_path / "store").mkdir()
    (folder / "node1").symlink_to(tmp_path)
    os.chown(folder, NOBODY, NOBODY)
    monkeypatch.setattr(subprocess, "Popen", Mock(side_effect=OSError))
    with pytest.raises(OSError, match=f"as user {NOBODY}"):
        launch_server(sys.executable, StoreFolder(str(folder)))


@pytest.mark.needs("root")
def test_user_symlink_in_a_root_directory_does_not_run_the_server_as_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A group may write the folder. Root would otherwise run the node with the settings and plugins of that user."""
    (folder := StoreFolder(str(tmp_path))).node.symlink_to(".")
    os.lchown(folder.node, NOBODY, NOBODY)
    monkeypatch.setattr(subprocess, "Popen", Mock(side_effect=OSError))
    with pytest.raises(OSError, match=f"as user {NOBODY}"):
        launch_server(sys.executable, folder)


@pytest.mark.needs("root")
def test_root_refuses_a_store_behind_another_users_symlink(tmp_path: Path) -> None:
    """A deploying user has linked `node1` to the data of the service's user. Root refuses, and creates nothing."""
    (data := tmp_path / "data").mkdir()
    os.chown(data, NOBODY, NOBODY)
    (folder := StoreFolder(str(tmp_path))).node.symlink_to(data)
    os.lchown(folder.node, NOBODY - 1, NOBODY - 1)
    with pytest.raises(OSError, match=f"belongs to user {NOBODY}"):
        folder.create()
    assert not folder.host.path.exists()


@pytest.mark.needs("root")
def test_directory_for_server_files_gets_the_owner_of_the_data_directory(tmp_path: Path) -> None:
    """If only the data belongs to a user, that user gets the folder for sharing."""
    (data := tmp_path / "node1" / "data").mkdir(parents=True)
    os.chown(data, NOBODY, NOBODY)
    (folder := StoreFolder(str(tmp_path))).create()
    assert folder.host.path.stat().st_uid == NOBODY


def test_store_creation_fails_on_a_dangling_symlink(tmp_path: Path) -> None:
    """While the disk behind `node1` is not mounted, nobody can tell who must get the folder for sharing."""
    (folder := StoreFolder(str(tmp_path))).node.symlink_to("unmounted")
    with pytest.raises(OSError, match="mount or restore"):
        folder.create()
    assert not folder.host.path.exists()


@pytest.mark.needs("root")
@pytest.mark.parametrize(("maker", "user"), [(NOBODY, NOBODY), (0, NOBODY - 1)])
def test_server_runs_as_the_symlink_targets_owner_only_if_root_owns_the_symlink(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, maker: int, user: int
) -> None:
    """The folder's owner could otherwise choose any user, and point the server's log at that user's files."""
    for name, uid in (("store", NOBODY), ("third", NOBODY - 1)):
        (tmp_path / name).mkdir()
        os.chown(tmp_path / name, uid, uid)
    (folder := StoreFolder(str(tmp_path / "store"))).node.symlink_to(tmp_path / "third")
    os.lchown(folder.node, maker, maker)
    monkeypatch.setattr(subprocess, "Popen", Mock(side_effect=OSError))
    with pytest.raises(OSError, match=f"as user {user}"):
        launch_server(sys.executable, folder)


def test_server_fails_if_it_cannot_reach_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As when root has copied a user's store into a private directory. A silent exit would hide the cause."""
    folder = StoreFolder(str(tmp_path))
    with monkeypatch.context() as patched:
        patched.setattr(Path, "stat", Mock(side_effect=PermissionError))
        with pytest.raises(PermissionError, match="enter it and all its parents"):
            _acquire_server_lock(folder)
    assert _acquire_server_lock(folder) is None


MARKING_PLUGIN = """
from pathlib import Path
from raftkv_core import StoragePlugin, hookimpl

Path(__file__).with_name("executed").touch()

@hookimpl
def raftkv_register_storage(register):
    register(StoragePlugin("unused", load="unused:Engine", capabilities=lambda _: frozenset()))
"""


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("is_frozen", "remedy"),
    [(False, f"as user {NOBODY}.*chown -R root"), (True, "run a frozen program .* as that user")],
)
def test_root_refuses_a_store_that_its_owner_cannot_serve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_frozen: bool, remedy: str
) -> None:
    """If root ran the store itself, it would execute the plugin file that the owner has configured."""
    folder = tmp_path / "store"  # pytest's own folders are closed to other users
    with client(folder) as db:
        db.add("count")
    plugin = f"{tmp_path.name}.py"
    (folder / "node1" / plugin).write_text(MARKING_PLUGIN)
    (folder / "node1/raftkv.toml").write_text(
        (folder / "node1/raftkv.toml").read_text().replace("[plugins]\n", f'[plugins]\nfiles = ["{plugin}"]\n')
    )
    subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", folder], check=True)
    monkeypatch.setattr(sys, "frozen", is_frozen, raising=False)
    with client(folder) as db:
        with pytest.raises(Unavailable, match=remedy):
            db.add("count")
        assert not (folder / "node1/executed").exists()

        subprocess.run(["chown", "-R", "root", folder], check=True)
        assert db.add("count") == 2
        assert (folder / "node1/executed").exists()


@pytest.mark.needs("root")
def test_root_keeps_a_new_store_that_the_owner_of_its_parent_cannot_serve(tmp_path: Path) -> None:
    """As in a container whose Python lies below /root, with a project that is mounted from the host."""
    (project := tmp_path / "project").mkdir()  # pytest's own folders are closed to other users
    os.chown(project, NOBODY, NOBODY)
    for count in (1, 2):
        with client(project / "store") as db:
            assert db.add("count") == count
    assert {each.stat().st_uid for each in project.rglob("*")} == {0}


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("uid", "gid", "is_closed"), [(0, 0, True), (1234, 1234, True), (0, NOBODY, False), (NOBODY, 0, False)]
)
def test_package_in_a_private_directory_counts_as_inaccessible_to_the_store_owner(
    monkeypatch: pytest.MonkeyPatch, uid: int, gid: int, is_closed: bool
) -> None:
    """As after `pip install --user`, by root or by the user of `sudo`. The owner's group is let in."""
    with tempfile.TemporaryDirectory() as store, tempfile.TemporaryDirectory() as home:
        os.chown(store, NOBODY, NOBODY)
        os.chown(home, uid, gid)
        Path(home).chmod(0o750)
        monkeypatch.setattr(launch, "__file__", f"{home}/launch.py")
        assert launch.is_closed_to_owner("/usr/bin/env", StoreFolder(Path(store))) == is_closed


@pytest.mark.needs("root")
def test_zipped_package_counts_as_accessible_to_the_store_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """The archive and the paths inside it are no folders."""
    with tempfile.TemporaryDirectory() as store, tempfile.NamedTemporaryFile(suffix=".zip") as archive:
        os.chown(store, NOBODY, NOBODY)
        Path(archive.name).chmod(0o644)
        monkeypatch.setattr(launch, "__file__", f"{archive.name}/raftkv_ops/local/launch.py")
        assert not launch.is_closed_to_owner("/usr/bin/env", StoreFolder(store))


@pytest.mark.needs("root")
@pytest.mark.parametrize("uid", [0, NOBODY - 1])
def test_root_preserves_user_access_in_a_group_writable_directory(tmp_path: Path, uid: int) -> None:
    """As on a volume that a group may write. A store of 0.1.5 has no folder for sharing yet."""
    os.chown(tmp_path, uid, NOBODY)
    folder = StoreFolder(str(tmp_path))
    folder.node.mkdir()
    os.chown(folder.node, NOBODY, NOBODY)
    folder.create()
    assert (folder.path.stat().st_uid, folder.host.path.stat().st_uid) == (uid, NOBODY)


@pytest.mark.needs("root")
def test_root_preserves_user_access_in_a_world_writable_directory(tmp_path: Path) -> None:
    """As on a bind mount after `chmod 777`. The server runs as the folder's owner, also for a new store."""
    os.chown(tmp_path, NOBODY, NOBODY)
    tmp_path.chmod(0o777)
    (folder := StoreFolder(str(tmp_path))).create()
    assert folder.host.path.stat().st_uid == NOBODY


def test_copied_store_does_not_connect_to_the_originals_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has the same address file, with both secrets."""
    monkeypatch.setattr(system, "unix_socket", Mock(side_effect=OSError))
    (folder := StoreFolder(str(tmp_path / "store"))).server.path.mkdir(parents=True)
    with Listener(folder).sock as listening:
        shutil.copytree(folder.path, tmp_path / "copy")
        assert dial(StoreFolder(str(tmp_path / "copy")), Purpose.HTTP, DEADLINE_S) is None
        listening.setblocking(False)
        with pytest.raises(BlockingIOError):
            listening.accept()


def test_loopback_connection_authenticates_both_sides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server refuses a caller without the first, and a program refuses a listener without the second."""
    monkeypatch.setattr(system, "unix_socket", Mock(side_effect=OSError))
    folder = StoreFolder(str(tmp_path))
    folder.server.path.mkdir(parents=True)
    listener = Listener(folder)
    with listener.sock, ThreadPoolExecutor() as pool:
        with socket.create_connection(listener.sock.getsockname()) as stranger, listener.sock.accept()[0] as sock:
            stranger.sendall(bytes(64) + Purpose.HTTP.value)
            with pytest.raises(ValueError, match="wrong secret"):
                listener.greet(sock)
        dialled = pool.submit(dial, folder, Purpose.HTTP, DEADLINE_S)
        with listener.sock.accept()[0] as sock:
            sock.sendall(bytes(64))
            assert dialled.result() is None
    folder.address_file.write_text(json.dumps(json.loads(folder.address_file.read_text()) | {"protocol": 2}))
    with pytest.raises(Unavailable, match="newer release"):
        client(tmp_path).get("count")


@pytest.mark.parametrize("can_start", [True, False])
def test_server_with_outdated_code_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, can_start: bool
) -> None:
    """A newcomer replaces it, unless that cannot start a server. A program of the old release keeps its lock."""
    folder, old_code = tmp_path / "store", tmp_path / "sitecustomize.py"
    old_code.touch()
    monkeypatch.syspath_prepend(tmp_path)
    with other_program(folder), client(folder) as db, db.lock("job", ttl=600) as lock, db.view():
        old = server_pid(folder)
        with other_program(folder):
            assert server_pid(folder) == old
        old_code.unlink()
        monkeypatch.setattr(stores, "find_python", lambda: str(tmp_path / "python"))
        breakage = "" if can_start else f"import sys; sys.executable = {str(tmp_path / 'python')!r}\n"
        with started("-c", breakage + SESSION, f"file:{folder}") as newcomer:
            assert newcomer.stdout.readline() == "3\n", newcomer.stderr.read()
            assert db.txn([lock.fence]).succeeded
            assert (server_pid(folder) != old) == can_start


@pytest.mark.parametrize("ending", ["close", "kill"])
def test_replacement_server_keeps_running_for_idle_clients_of_the_old_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    """The new server outlasts the command that started it. The old process ends with the last client, or with the
    new server."""
    folder, old_code = tmp_path / "store", tmp_path / "sitecustomize.py"
    old_code.touch()
    monkeypatch.syspath_prepend(tmp_path)
    with client(folder) as db:
        with other_program(folder):
            db.add("count")
        old = psutil.Process(server_pid(folder))
        old_code.unlink()
        assert python("-c", SESSION, f"file:{folder}") == (0, "3\n", "")
        successor = psutil.Process(server_pid(folder))
        assert db.add("count") == 4
        assert server_pid(folder) == successor.pid != old.pid
        if ending == "kill":
            successor.kill()
            assert db.add("count") == 5
    assert not StoreFolder(str(folder)).address_file.exists()
    wait_for_end(old)
    wait_for_end(successor)
