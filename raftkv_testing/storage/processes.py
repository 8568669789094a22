"""The storage contract, part four: the capability `shared_readers`, tested from other processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import Storage
from raftkv_testing.storage.kit import StorageKit, assert_activates, assert_rows, contents, fill, needs, raises
from raftkv_testing.storage_child.roles import NEW, OLD, Rows, Spec, shown_rows

__all__ = ["Child", "ProcessesContract"]


class Child:
    """A child process that runs a helper from `storage_child`, and is killed at the end of the `with` block."""

    def __init__(self, role: str, spec: Spec, *, module: str = "roles") -> None:
        argument = msgspec.json.encode(spec).decode()
        self._start([sys.executable, "-m", f"raftkv_testing.storage_child.{module}", role, argument])

    @classmethod
    def running(cls, command: list[str]) -> Child:
        """Start a child from an arbitrary command line. It must use the same line protocol as `storage_child`."""
        child = cls.__new__(cls)
        child._start(command)
        return child

    def _start(self, command: list[str]) -> None:
        self._process = subprocess.Popen(  # noqa: S603
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )

    def __enter__(self) -> Child:
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill()

    def receive(self) -> Any:
        """Return the next JSON message, or None if the process has exited successfully. Fail if it has failed."""
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        line = self._process.stdout.readline()
        if line:
            return msgspec.json.decode(line)
        status = self._process.wait()
        assert status == 0, f"the other process failed with status {status}: {self._process.stderr.read().decode()}"
        return None

    def ask(self, word: str) -> Any:
        """Send one command to a `reader` child process, and return its response."""
        assert self._process.stdin is not None
        self._process.stdin.write(word.encode() + b"\n")
        self._process.stdin.flush()
        return self.receive()

    def rows(self, word: str) -> Rows:
        """Return the rows that the reader process sees now (`word` "newest") or in its snapshot ("pinned")."""
        answer = self.ask(word)
        assert isinstance(answer, list), (
            f"a reader in another process must work until it is closed, but at '{word}' it failed: {answer}"
        )
        return shown_rows(answer)

    def suspend(self) -> None:
        """Stop all threads of the process until it is killed."""
        self._process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def kill(self) -> list[Any]:
        """Kill the process with kill -9; return its unread messages. May be called twice."""
        self._process.kill()
        self._process.wait()
        reported: list[Any] = []
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        if not self._process.stdout.closed:
            reported = [msgspec.json.decode(line) for line in self._process.stdout if line.endswith(b"\n")]

        with suppress(BrokenPipeError):
            self._process.stdin.close()
        self._process.stdout.close()
        self._process.stderr.close()
        return reported


class ProcessesContract(StorageKit):
    """Readers in other processes."""

    def test_readers_elsewhere_only_where_claimed(self, directory: Path, storage: Storage) -> None:
        """Without the capability `shared_readers`, `open_reader` raises NotImplementedError."""
        if "shared_readers" not in self.capabilities():
            with raises(NotImplementedError, "shared_readers is not claimed, so open_reader must not work"):
                type(storage).open_reader(directory, self.checked_settings())

    def test_directory_name_may_have_characters_of_uris(self, tmp_path: Path) -> None:
        """Directories that an unescaped URI would confuse have separate stores, for readers too."""
        for name in ("a#b?c%41-1", "a#b?c%41-2"):
            directory, rows = tmp_path / name, {"kv": {b"directory": name.encode()}}
            rule = f"a store must work in a directory named {name!r}: escape its path in a URI"
            try:
                with closing(self.make(directory)) as storage:
                    assert_rows(storage, {}, rule)
                    fill(storage, rows)
                    if "shared_readers" in self.capabilities():
                        with self._reader(directory) as reader:
                            assert reader.rows("newest") == rows, rule
            except StorageError as error:
                raise AssertionError(f"{rule}; it raises {error!r}") from error

    @needs("shared_readers")
    def test_no_reader_without_a_store(self, tmp_path: Path) -> None:
        """If there is no store yet, `open_reader` raises StorageError and creates nothing."""
        empty = tmp_path / "empty"
        empty.mkdir()
        for directory in (tmp_path / "absent", empty):
            with raises(StorageError, "open_reader must refuse where there is no store yet"):
                self.engine().open_reader(directory, self.checked_settings())
        assert os.listdir(tmp_path) == ["empty"], "a reader must not create the directory"  # noqa: PTH208
        assert os.listdir(empty) == [], "a reader must not create files"  # noqa: PTH208

    @needs("shared_readers")
    def test_a_reader_elsewhere_sees_each_commit(self, directory: Path, storage: Storage) -> None:
        """Transactions in other processes see a commit if they begin later, and not if they are already open."""
        fill(storage, OLD)
        with self._reader(directory) as reader:
            assert reader.rows("newest") == OLD, "a reader in another process must see what was committed before"
            reader.ask("begin")
            for number in range(50):
                fill(storage, {"kv": {b"old": b"%d" % number, b"added %d" % number: bytes(3_000)}})
                if number % 10 == 0:
                    assert reader.rows("newest") == contents(storage), (
                        "a commit must be seen by every transaction that begins later, in all processes"
                    )
            assert reader.rows("pinned") == OLD, "a snapshot must never change, even in another process"

    @needs("shared_readers")
    def test_a_reader_leaves_the_directory_alone(self, directory: Path) -> None:
        """Opening, reading and closing in another process adds, removes and enlarges no file. The writer is suspended
        meanwhile, because its library may do all that in the background."""
        with Child("holder", self.spec(directory)) as writer:
            writer.receive()
            writer.suspend()
            before = _listing(directory)
            with self._reader(directory) as reader:
                assert reader.rows("newest") == OLD
                assert _listing(directory) == before, "a reader must add, remove or enlarge no file"
                assert reader.ask("close") == "done"
            assert _listing(directory) == before, "a reader that closes must leave the files as they are"

    @needs("shared_readers")
    def test_a_process_may_have_several_readers(self, directory: Path, storage: Storage) -> None:
        """Opening and closing one reader, of the same generation or a newer one, does not affect the others."""
        fill(storage, OLD)
        with self._reader(directory) as reader:
            reader.ask("begin")
            assert reader.rows("another") == OLD, "a process may have several readers open"
            assert reader.rows("pinned") == OLD, "closing one reader must not disturb another of the process"
            restore = storage.begin_restore()
            fill(restore, NEW)
            restore.activate()
            assert reader.rows("another") == NEW, "a reader that is opened after activate must see the new store"
            assert reader.rows("pinned") == OLD, "a reader of the new store must not disturb one of the old"
            assert reader.rows("newest") == OLD, "a reader stays with its generation until it is opened again"

    @needs("shared_readers")
    def test_a_reader_elsewhere_across_activate(self, directory: Path, storage: Storage) -> None:
        """An open reader keeps the old store; after it reopens, it has the new one."""
        fill(storage, OLD)
        with self._reader(directory) as reader:
            reader.ask("begin")
            for round_ in range(2):
                restore = storage.begin_restore()
                fill(restore, NEW)
                restore.activate()
                fill(storage, {"kv": {b"round": b"%d" % round_}})

            assert reader.rows("pinned") == OLD, "transactions in other processes must stay valid across activate"
            assert reader.rows("newest") == OLD, "a reader of an older generation must see its rows until it reopens"
            reader.ask("close")
            assert reader.ask("open") == "done"
            assert reader.rows("newest") == contents(storage), "a reader that reopens must find the new generation"

    @needs("shared_readers")
    def test_a_reader_elsewhere_outlives_the_writer(self, directory: Path) -> None:
        """If the node stops and restarts, a reader that stayed open sees the new commits."""
        storage = self.make(directory)
        fill(storage, OLD)
        with self._reader(directory) as reader:
            assert reader.rows("newest") == OLD
            storage.close()
            assert reader.rows("newest") == OLD, "a reader must keep working while no writer runs"
            storage = self.make(directory)
            fill(storage, {"kv": {b"later": b"3"}})
            assert reader.rows("newest") == contents(storage), "an open reader must see the next writer's commits"
        storage.close()

    @needs("shared_readers")
    def test_a_reader_that_dies_harms_nobody(self, directory: Path, storage: Storage) -> None:
        """After kill -9 of processes with open snapshots, and `maintain`, the writer and new readers continue."""
        fill(storage, OLD)
        for number in range(3):
            with self._reader(directory) as reader:
                reader.ask("begin")
                reader.kill()
            storage.maintain()
            fill(storage, {"kv": {b"%d" % number: b"after"}})
        with self._reader(directory) as reader:
            assert reader.rows("newest") == contents(storage), "readers that died must not keep others from reading"

    @needs("shared_readers")
    def test_reader_ignores_unfinished_work(self, directory: Path, storage: Storage) -> None:
        """A reader that opens during a write transaction and a restore neither sees nor disturbs them."""
        fill(storage, OLD)
        restore = storage.begin_restore()
        fill(restore, NEW)
        with storage.write() as txn:
            txn.put("kv", b"uncommitted", b"v")
            with self._reader(directory) as reader:
                assert reader.rows("newest") == OLD, "a reader must see only the commits of the live store"
                reader.ask("close")
            txn.commit()
        assert_activates(storage, restore, NEW, "a reader must leave an unfinished restore alone")

    @needs("shared_readers")
    def test_closed_reader_refuses(self, directory: Path, storage: Storage) -> None:
        """A reader may be closed twice. Its open transactions and new ones then raise StorageError."""
        fill(storage, OLD)
        with self._reader(directory) as reader:
            reader.ask("begin")
            assert [reader.ask("close") for _ in range(2)] == ["done", "done"], "a reader may be closed twice"
            for word in ("pinned", "newest"):
                assert "error" in reader.ask(word), "a closed reader and its transactions must raise StorageError"

    @contextmanager
    def _reader(self, directory: Path) -> Iterator[Child]:
        with Child("reader", self.spec(directory)) as reader:
            opened = reader.ask("open")
            assert opened == "done", f"shared_readers: open_reader must work in another process, but there: {opened}"
            yield reader


def _listing(directory: Path) -> list[tuple[str, int]]:
    return sorted((str(path.relative_to(directory)), path.stat().st_size) for path in directory.rglob("*"))
