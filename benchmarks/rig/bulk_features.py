"""The table of features for `benchmarks.growth`, and the trial in which each runs."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.rig.waiters import EtcdLock, HttpLock, serve_waiters
from raftkv_client import Client
from raftkv_client.cli.formats.shared_types import Format

__all__ = ["FEATURES", "Feature", "Trial"]

KEYS: Final = 5_000
WAITERS: Final = 1_000
VALUE: Final = "v" * 50


@dataclass(frozen=True)
class Trial:
    """A new node, and a directory in which clients run with the variables in `environ`."""

    size: int
    url: str
    etcd_url: str
    directory: Path
    environ: Mapping[str, str]

    def run_command(self, words: str, output: str = "output") -> None:
        """Run `raftkv` with these words, in which `{size}` and `{config}` stand for the size and the node's file."""
        config = next(self.directory.glob("*/node1/*.toml"))
        arguments = [word.format(size=self.size, config=config) for word in words.split()]
        self._run(["-m", "raftkv_server.cli", *arguments], output)

    def run_python(self, statement: str) -> None:
        """Run a statement in a new program that has the client `db`, and the variables `size` and `keys`."""
        setup = (
            f"import itertools, raftkv_client; db = raftkv_client.Client({self.url!r}, timeout=600); "
            f"size = {self.size}; keys = (f'app/key{{number}}' for number in range(size))"
        )
        self._run(["-c", f"{setup}\n{statement}"], "output")

    def _run(self, arguments: list[str], output: str) -> None:
        with (self.directory / output).open("wb") as file:
            done = subprocess.run(
                [sys.executable, *arguments],
                cwd=self.directory,
                env=self.environ,
                stdout=file,
                stderr=subprocess.PIPE,
                check=False,
            )
        if done.returncode:
            sys.exit(f"{arguments} exited with status {done.returncode}: {done.stderr.decode()}")


def fill_one_folder(trial: Trial) -> None:
    with Client(trial.url) as db:
        db.put_many((f"app/key{number}", VALUE) for number in range(trial.size))


def fill_small_folders(trial: Trial) -> None:
    with Client(trial.url) as db:
        db.put_many((f"app/{number // 2}/key{number}", VALUE) for number in range(trial.size))


def leave_empty(_trial: Trial) -> None:
    """Prepare nothing."""


def write_file(file_format: Format, trial: Trial) -> None:
    """Write the file `input`, with one folder of keys."""
    if file_format is Format.properties:
        # RaftKV imports this format, but does not export it.
        (trial.directory / "input").write_text("".join(f"key{number}={VALUE}\n" for number in range(trial.size)))
        return
    fill_one_folder(trial)
    trial.run_command(f"export app/ --format {file_format.value}", output="input")


@dataclass(frozen=True)
class Feature:
    """Something that handles many keys or clients at once. Only `run` is measured."""

    title: str
    run: Callable[[Trial], None]
    prepare: Callable[[Trial], None] = fill_one_folder
    start_client: Callable[[Trial], None] = leave_empty
    """Starts the same kind of client as `run`, but gives it no work."""
    size: int = KEYS


def _command(words: str, prepare: Callable[[Trial], None] = fill_one_folder) -> Feature:
    start_client = partial(Trial.run_command, words="export nothing/")
    return Feature(f"raftkv {words}", partial(Trial.run_command, words=words), prepare, start_client)


def _python(title: str, statement: str, prepare: Callable[[Trial], None] = fill_one_folder) -> Feature:
    start_client = partial(Trial.run_python, statement="db.get('nothing')")
    return Feature(f"Python: {title}", partial(Trial.run_python, statement=statement), prepare, start_client)


def _waiters(title: str, lock: HttpLock | EtcdLock, *, half_leave: bool) -> Feature:
    def run(trial: Trial) -> None:
        url = trial.etcd_url if isinstance(lock, EtcdLock) else trial.url
        asyncio.run(serve_waiters(lock, url, trial.url, trial.size, half_leave=half_leave))

    return Feature(f"waiters: {title}{', half give up' if half_leave else ''}", run, leave_empty, size=WAITERS)


_LOCKS: Final[dict[str, HttpLock | EtcdLock]] = {
    "lock": HttpLock(),
    "shared lock": HttpLock(shared_run=9),
    "semaphore": HttpLock("semaphores", holders=3),
    "lock on etcd's port": EtcdLock(),
}

FEATURES: Final = [
    *(_command(f"export app/ --format {each.value}") for each in Format if each is not Format.properties),
    *(_command(f"import input --format {each.value} --prefix new/", partial(write_file, each)) for each in Format),
    _command("cp app/ new/"),
    _command("mv app/ new/"),
    _command("revert app/ --to 1 --yes"),
    _command("delete --prefix app/"),
    _command("history app/"),
    _command("history app/ --limit 10"),
    _command("du app/", fill_small_folders),
    _command("ls app/ --values"),
    _command("ls app/ --delimiter /", fill_small_folders),
    _command("backup saved --config {config}"),
    _command("watch app/ --after 0 --limit {size} --json"),
    _command("watch app/ --state --limit 1"),
    _python("put_many", f"db.put_many((key, {VALUE!r}) for key in keys)", leave_empty),
    _python("get_many", "while part := [*itertools.islice(keys, 1_000)]: db.get_many(part)"),
    _python("range", "assert len([*db.range('app/')]) == size"),
    _python("delete_range", "assert db.delete_range('app/') == size"),
    _python("usage", "db.usage('app/')", fill_small_folders),
    _python("revert", "db.revert(db.plan_revert('app/', 1), in_parts=True)"),
    _python("view", "with db.view('app/') as view: assert len(view) == size"),
    _python("watch", "with db.watch('app/', after=0) as changes: [*itertools.islice(changes, size)]"),
    *(_waiters(title, lock, half_leave=leave) for title, lock in _LOCKS.items() for leave in (False, True)),
]
