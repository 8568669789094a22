"""`file:` and `memory:` as guests of a program, and the way from a folder to a cluster."""

from __future__ import annotations

import errno
import os
import pickle
import shutil
import socket
import threading
from contextlib import ExitStack
from importlib import metadata
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv_client import AsyncClient, Client, RequestError, Unavailable
from raftkv_core.registry import Registry
from raftkv_ops.local.node import NodeThread
from raftkv_ops.up.layout import ClusterOptions, lay_out
from raftkv_server.process import datadir
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.ports import free_http_port
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.ops.local.programs import RAFTKV, python, started
from tests.support.commands import run_here


def test_store_addresses_are_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A number is still a port, and the errors say what to give or to install."""
    assert repr(Client("memory:8080,file:8080/")) == "Client('http://memory:8080,http://file:8080')"
    for url, remedy in (("file:", "a folder"), ("file://host/a", "a folder"), ("memory:,host:1", "only one")):
        with pytest.raises(ValueError, match=remedy):
            Client(url)
    assert b"loses its data when the command ends" in run_here("lock", "job", "--url", "memory:", environ={}).stderr
    monkeypatch.setattr(metadata, "entry_points", lambda **_options: ())
    with pytest.raises(ValueError, match="install the package `raftkv`"):
        Client("memory:without the server")


def test_store_closes_with_its_last_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All spellings of its path share it, a forgotten client counts as closed, and no thread stays."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTKV_URL", "file:./a b")
    threads, running = set(threading.enumerate()), tmp_path / "a b/node1/data/run/node.pid"
    one, other = Client(timeout=DEADLINE_S), Client((tmp_path / "a b").as_uri(), timeout=DEADLINE_S)
    assert (one.add("count"), other.add("count")) == (1, 2)
    one.close()
    assert running.exists()
    other.close()
    assert not running.exists()
    assert one.add("count") == 3
    del one
    wait_for(lambda: set(threading.enumerate()) <= threads, "the end of the store's threads")
    assert not running.exists()


def test_embedded_node_restarts_after_an_fsync_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A write is not acknowledged while syncs fail, and the store works again once they do not."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        db.add("count")
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", Mock(side_effect=OSError(errno.EIO, "the disk is gone")))
            with pytest.raises(RequestError, match="the disk is gone"):
                db.put("other", "1")
        assert db.add("count") == 2


def test_data_directory_of_a_cluster_node_is_refused(tmp_path: Path) -> None:
    """A member of a cluster does not start alone, and no store is made inside a node's own directory."""
    lay_out(tmp_path / "cluster", ClusterOptions(nodes=3, http_port=free_http_port(3)), Registry.discover(), {})
    (tmp_path / "identity.json").touch()
    for name, why in (("cluster", "raftkv up"), ("", "a node's data directory"), ("identity.json", "unusable")):
        with pytest.raises(Unavailable, match=why):
            Client(f"file:{tmp_path / name}").get("a")


@pytest.mark.long
def test_embedded_store_rejects_values_that_violate_a_schema(tmp_path: Path) -> None:
    """A folder's rules hold inside a program, as they do when it is served."""
    url = f"file:{tmp_path / 'store'}"
    [node] = lay_out(tmp_path / "store", ClusterOptions(nodes=1), Registry.discover(), {})
    node.config_file.write_text(node.config_file.read_text() + '[write_check]\nuse = ["schema"]\n')
    (tmp_path / "schema.json").write_text('{"type": "integer"}')
    assert python(*RAFTKV, "schema", "set", "ports/", tmp_path / "schema.json", "--url", url)[0] == 0
    with Client(url, timeout=DEADLINE_S) as db:
        db.put("ports/a", json=1)
        with pytest.raises(RequestError, match="integer"):
            db.put("ports/a", json="one")


@pytest.mark.long
def test_store_leaves_process_state_unchanged(tmp_path: Path) -> None:
    """It changes nothing in the process. A forked child shares `file:`, and is refused a `memory:` in use."""
    code = """if True:
        import gc, logging, os, psutil, resource, signal, sys
        from raftkv_client import Client, Unavailable
        logging.basicConfig(level="INFO")
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        def state():
            return (
                [signal.getsignal(each) for each in signal.valid_signals()], signal.set_wakeup_fd(-1),
                gc.get_threshold(), gc.get_freeze_count(), gc.isenabled(), sys.getswitchinterval(), dict(os.environ),
                logging.root.level, logging.root.handlers[:], "structlog" in sys.modules, sys.stdout, sys.stderr,
                resource.getrlimit(resource.RLIMIT_NOFILE), psutil.Process().children(),
                [each for each in psutil.Process().net_connections("all") if each.laddr],
            )
        before, clients = state(), [Client(sys.argv[1], timeout=3_600), Client("memory:")]
        assert [db.add("count") for db in clients] == [1, 1]
        assert state() == before
        (has_tried, tried), (is_over, over) = os.pipe(), os.pipe()
        if not os.fork():
            for db in [*clients, Client(sys.argv[1]), Client("memory:new")]:
                try:
                    print(db.get("count") and db.get("count").text)
                except Unavailable as error:
                    print("use file:FOLDER" in str(error))
                db.close()
            os.close(tried), os.close(over), os.read(is_over, 1), sys.exit()
        os.close(tried), os.read(has_tried, 1)
        clients[0].close()
        assert [db.add("count") for db in clients] == [2, 2]
        os.close(over)
        assert os.wait()[1] == 0
        assert [db.add("count") for db in clients] == [3, 3]
        clients[0].close()
    """
    assert python("-W", "ignore:This process", "-c", code, f"file:{tmp_path}") == (0, "1\nTrue\n1\nNone\n", "")


@pytest.mark.long
@pytest.mark.parametrize("how", ["fork", "spawn"])
def test_memory_store_is_limited_to_one_process(how: str, tmp_path: Path) -> None:
    """A second one is refused while the first lives, as its locks would exclude nobody. No temporary file stays."""
    code = """if True:
        import multiprocessing, os, sys, raftkv_client
        from concurrent.futures import ProcessPoolExecutor
        os.environ["TMPDIR"] = sys.argv[2]
        db = raftkv_client.Client("memory:", timeout=3_600)
        def child():
            return ProcessPoolExecutor(1, multiprocessing.get_context(sys.argv[1]))
        def count(pool):
            call = pool.submit(db.add, "count")
            print(call.exception() or call.result())
        with child() as first, child() as second:
            count(first), count(second), count(first)
        with child() as next_one:
            count(next_one)
        db.add("count")
        with child() as late:
            count(late)
    """
    status, output, errors = python("-W", "ignore:This process", "-c", code, how, tmp_path)
    assert (status, errors) == (0, "")
    refused = "to share a store, use file:FOLDER"
    assert [each.rpartition("; ")[2] for each in output.splitlines()] == ["1", refused, "2", "1", refused]
    assert not [*tmp_path.iterdir()]


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["file", "memory"])
@pytest.mark.parametrize("day", ["2001-02-03", "2031-05-06"])
def test_store_works_with_a_frozen_clock(scheme: str, day: str, tmp_path: Path) -> None:
    """A store opens, works, expires keys by real time and closes, on both sides of freezegun's switch."""
    code = """if True:
        import sys, time, freezegun
        from raftkv_client import Client
        def use(db):
            with db, db.lock("job", ttl=600):
                db.put("brief", "1", ttl=1)
                while db.get("brief"):
                    time.sleep(0.05)
                print(db.add("count"))
        early = Client(sys.argv[1] + "-early", timeout=3_600)
        early.put("a", "1")
        with freezegun.freeze_time(sys.argv[2]):
            use(early)
            use(late := Client(sys.argv[1], timeout=3_600))
            late.put("a", "1")
        use(late)
    """
    assert python("-c", code, f"{scheme}:{tmp_path / 'store'}", day) == (0, "1\n1\n2\n", "")


def test_call_after_the_directory_is_deleted_fails_and_the_next_creates_a_new_store(tmp_path: Path) -> None:
    """The very next call fails and is not applied; the one after it has a new store."""
    with Client(f"file:{tmp_path / 'store'}", timeout=DEADLINE_S) as db:
        db.add("count")
        (tmp_path / "store").rename(tmp_path / "away")
        shutil.rmtree(tmp_path / "away")
        with pytest.raises(Unavailable, match="was removed") as refused:
            db.add("count")
        assert refused.value.outcome == "not_applied"
        assert db.add("count") == 1


def test_pickled_client_keeps_its_store_path_after_chdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A relative path means the same after a change of the current folder."""
    monkeypatch.chdir(tmp_path)
    clients = [Client("file:./store"), AsyncClient("file:./store")]
    monkeypatch.chdir("/")
    assert all(f"file:{tmp_path}/store" in repr(pickle.loads(pickle.dumps(each))) for each in clients)


def test_sqlite_style_addresses_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The errors say what to write. A store that already has such a name stays usable."""
    monkeypatch.chdir(tmp_path)
    for url in ("file::memory:", "file::memory:?cache=shared", "file:store?mode=ro", "file:///a/b?mode=rwc&x=1"):
        with pytest.raises(ValueError, match="write file:FOLDER without options, or memory:"):
            Client(url)
    for url in (":memory:", "./store", "store.db"):
        with pytest.raises(ValueError, match="write file:FOLDER or memory:"):
            Client(url)
    with pytest.raises(TypeError, match="write 'file:store'"):
        Client(Path("store"))  # type: ignore[arg-type]
    (tmp_path / "store?mode=ro/node1").mkdir(parents=True)
    Client("file:store?mode=ro")


@pytest.mark.long
@pytest.mark.parametrize(
    "patching", ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]
)
def test_green_threads_can_use_a_remote_node_but_not_an_embedded_store(patching: str, raftkv: Any) -> None:
    """The client works with a node, and says that it cannot run one."""
    code = f"""if True:
        {patching}
        from raftkv_client import Client
        with Client({raftkv.url!r}) as db, db.view("a/") as view, db.lock("job", ttl=600):
            view.wait_for(db.put("a/b", "1"))
        Client("memory:")
    """
    assert "ValueError: memory: needs real threads" in python("-c", code)[2]


@pytest.mark.long
def test_file_store_can_become_a_cluster(tmp_path: Path) -> None:
    """`raftkv up` serves it with workers, and its backup starts three nodes."""
    url, backup = f"file:{tmp_path / 'store'}", tmp_path / "backup"

    def add_through_up(*options: object) -> int:
        port = free_http_port(3)
        with started(*RAFTKV, "up", "--http-port", port, *options) as up:
            assert "Try it:\n" in up.stdout, up.stderr.read()
            with Client(f"127.0.0.1:{port}", timeout=DEADLINE_S) as remote:
                count = remote.add("count")
            up.terminate()
            assert up.wait(DEADLINE_S) == 0
        return count

    with Client(url, timeout=DEADLINE_S) as db:
        db.add("count")
    assert add_through_up("--data-dir", tmp_path / "store") == 2
    with db:
        assert db.add("count") == 3
    assert python(*RAFTKV, "backup", backup, "--url", url)[0] == 0
    assert add_through_up("--data-dir", tmp_path / "cluster", "--nodes=3", "--restore", backup) == 4


def test_new_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A power loss could otherwise take the name of one, and the whole store with it."""
    synced: set[Path] = set()
    monkeypatch.setattr(
        os, "fsync", lambda number: synced.update(Path(f"/proc/self/fd/{number}").resolve().glob("*"))
    )
    with Client(f"file:{tmp_path}/a/b", timeout=DEADLINE_S) as db:
        db.add("count")
        log = Path("a/b/node1/data/log")
        assert {tmp_path / each for each in (log, *log.parents[:-1])} <= synced


def test_close_releases_inherited_file_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A child has such copies if it was forked while the store opened, or has not run yet."""
    with ExitStack() as copies, Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        monkeypatch.setattr(datadir.lock, "write_pid", lambda number: copies.callback(os.close, os.dup(number)))
        db.add("count")
        db.close()
        assert db.add("count") == 2


@pytest.mark.long
def test_finalizers_may_close_the_store(tmp_path: Path) -> None:
    """They run on the store's own threads, and at the program's end, when those threads no longer do."""
    code = """if True:
        import gc, os, sys, threading
        from raftkv_client import Client, Unavailable
        class Owner:
            def __init__(self, url):
                self.db, self.cycle = Client(url, timeout=3_600), self
                self.db.add("count")
            def __del__(self):
                self.db.close()
        gc.disable()
        Owner(sys.argv[1])
        collected, measure = threading.Event(), os.statvfs  # the node watches its disk
        def collect_once(path):  # if a thread were still in here at the exit, `left` would never be finalized
            os.statvfs = measure
            gc.collect()
            space = measure(path)
            collected.set()
            return space
        os.statvfs = collect_once
        collected.wait()
        def unfinished():
            with Client(sys.argv[1], timeout=3_600) as db:
                try:
                    yield db.add("count")
                finally:
                    try:
                        db.add("count")
                    except Unavailable as error:
                        print(error.code)
        print(next(left := unfinished()))
    """
    assert python("-c", code, f"file:{tmp_path}") == (0, "2\ncannot_open\n", "")


@pytest.mark.long
def test_thread_opens_a_store_after_the_main_thread_has_exited(tmp_path: Path) -> None:
    """A script may start threads that each make a client, and not join them."""
    code = """if True:
        import asyncio, sys, threading
        from raftkv_client import AsyncClient, Client
        async def add():
            async with AsyncClient(sys.argv[1], timeout=3_600) as db:
                return await db.add("count")
        def work():
            threading.main_thread().join()
            print(Client(sys.argv[1], timeout=3_600).add("count"), asyncio.run(add()))
        threading.Thread(target=work).start()
    """
    assert python("-c", code, f"file:{tmp_path}") == (0, "1 2\n", "")


@pytest.mark.long
def test_unread_response_causes_no_sigpipe() -> None:
    """Many commands restore the default action of SIGPIPE."""
    code = r"""if True:
        import signal, socket
        from raftkv_client.connections.local import LocalStore
        from select import poll
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        with LocalStore("memory:").connect(600) as sock:
            sock.shutdown(socket.SHUT_RD)
            sock.sendall(b"GET /none HTTP/1.1\r\nhost: localhost\r\n\r\n")
            (closed := poll()).register(sock, 0)
            closed.poll()
    """
    assert python("-c", code) == (0, "", "")


def test_connection_that_arrives_while_the_node_stops_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stopped event loop still accepts callbacks until it is closed, but never runs them."""
    nodes = []
    serve, close_directory = NodeThread._serve, DataDirectory.close
    late, other_end = socket.socketpair()

    async def serve_and_record(node):
        nodes.append(node)
        await serve(node)

    def connect_and_close(directory, **options):
        if nodes:
            nodes.pop().adopt(late)
        close_directory(directory, **options)

    monkeypatch.setattr(NodeThread, "_serve", serve_and_record)
    monkeypatch.setattr(DataDirectory, "close", connect_and_close)
    with late, other_end:
        with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
            db.put("a", "1")
            assert not nodes[0]._waiting_sockets, "the node remembers a connection that it has taken"
        assert late.fileno() == -1
