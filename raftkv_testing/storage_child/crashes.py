"""Processes of the storage contract that die at every step of a critical operation.

    python -m raftkv_testing.storage_child.crashes ROLE SPEC

`__all__` lists the roles. For each step (see `kill_points.py`), one document goes to standard output: where the
process died, and what later processes find. The first document is about a process that was not killed, so that other
failures are not blamed on a crash.
"""

from __future__ import annotations

import itertools
import os
import resource
import shutil
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from raftkv_core.errors import StorageError, StorageFull
from raftkv_core.interfaces.storage import Storage
from raftkv_testing.storage_child.kill_points import (
    Death,
    Parent,
    Process,
    alone,
    keep_until_exit,
    kill_at,
    stop_before_each_line,
)
from raftkv_testing.storage_child.roles import (
    NEW,
    OLD,
    Change,
    Spec,
    change,
    changes,
    commit_number,
    fill,
    print_report,
    shown,
)
from raftkv_testing.storage_child.seccomp import die_at_a_sync, no_room

__all__ = ["activation", "activation_beside_a_reader", "commits", "corruption", "creation", "full", "syncs"]

_Run = Callable[[list[int]], object]
"""The operation to interrupt. It records its progress in its argument: [commits made, commits synced]."""
_NO_KILL = -1
"""The step of the first run, in which the writer is not killed."""

_Prepare = Callable[[Path], _Run]
_Inspect = Callable[[Spec, Path], dict[str, Any]]

SMALL_BYTES: Final = 16 << 10
"""A full disk still accepts this much, but not the largest row of `changes`."""
AT_RISK_MAX: Final = 1_000
"""The `commits_at_risk` from which an engine's automatic syncs are not tested, as that would take too long."""


def creation(spec: Spec) -> None:
    """Crash at each step of creating a store in an empty directory."""
    _at_each_step(spec, lambda directory: lambda _done: spec.storage(directory), _use_it)


def activation(spec: Spec) -> None:
    """Crash at each step of `activate`, which replaces the rows OLD with NEW."""
    _at_each_step(spec, partial(_ready_to_activate, spec), _use_it)


def activation_beside_a_reader(spec: Spec) -> None:
    """Crash at each step of `activate`, while another process has the old store open."""
    _at_each_step(spec, partial(_ready_to_activate, spec), _use_it, witness=True)


def commits(spec: Spec) -> None:
    """Crash at each step of a series of commits and a `sync`, and report what later processes find in the store.

    The commits are all `changes` but the first, which is already synced. If a step only extends a file, the file is
    also truncated within the new part, as an unfinished write would leave it.
    """
    _at_each_step(spec, partial(_ready_to_commit, spec), _go_on_with_it, cut=True)


def full(spec: Spec) -> None:
    """Report how `commit` and `sync` behave on a full disk: one that rejects all writes, then all but small ones."""
    for taken_bytes in (0, SMALL_BYTES):
        directory = Path(spec.directory) / str(taken_bytes)
        report: dict[str, Any] = {"where": None, "full": alone(partial(_refused, spec, directory, taken_bytes))}
        print_report({**report, **_go_on_with_it(spec, directory)})


def syncs(spec: Spec) -> None:
    """Report whether the engine really syncs the commits that it calls durable, with and without a call of `sync`.

    The commits run in a process that the kernel kills at its first sync.
    """
    for with_sync in (True, False):
        print_report(alone(partial(_find_missing_sync, spec, Path(spec.directory) / str(with_sync), with_sync)))


def corruption(spec: Spec) -> None:
    """Report the errors of reading a store whose large files were overwritten: completely, or their second half."""
    for intact in (0.0, 0.5):
        directory = Path(spec.directory) / str(intact)
        print_report(alone(partial(_read_corrupt_store, spec, directory, intact)))


def _at_each_step(
    spec: Spec, prepare: _Prepare, inspect: _Inspect, *, witness: bool = False, cut: bool = False
) -> None:
    """Kill a writer at each of its steps in turn, and report what `inspect` finds after each kill.

    With `witness`, another process keeps a reader open meanwhile. With `cut`, torn appends are inspected too.
    """
    # The engine is imported once here, instead of in each fork. Only the forks use it.
    spec.engine()
    for step in itertools.count(_NO_KILL):
        directory = Path(spec.directory) / str(step)
        writer = Process(partial(_write, prepare, directory, step != _NO_KILL))
        setup_error = writer.receive()
        reader = Process(partial(_witness, spec, directory)) if witness else None
        if reader is not None and not setup_error:
            setup_error = reader.receive()
        if setup_error:
            print_report({"where": setup_error})
            _end_processes(writer, reader)
            return

        death = kill_at(step, writer, directory)
        has_finished_before_step = step != _NO_KILL and death.where is None
        if has_finished_before_step:
            _end_processes(reader)
            return

        _report_death(partial(inspect, spec), directory, death, reader, with_torn_appends=cut)
        shutil.rmtree(directory, ignore_errors=True)
        has_failed_by_itself = isinstance(death.where, dict)
        if has_failed_by_itself:
            return


def _end_processes(*processes: Process | None) -> None:
    for process in processes:
        if process is not None:
            process.end()


def _report_death(
    inspect: Callable[[Path], dict[str, Any]],
    directory: Path,
    death: Death,
    reader: Process | None,
    *,
    with_torn_appends: bool,
) -> None:
    """Print what a new process finds after a writer's death, and what `reader` sees before and after that."""
    report: dict[str, Any] = {"where": death.where, "done": death.done}
    if reader is not None:
        report["witness"] = reader.ask()

    # The torn copies are made first, because inspecting the directory may repair it.
    torn_copies = list(_torn(directory, death)) if with_torn_appends else []
    report.update(inspect(directory))
    if reader is not None:
        report["witness_then"] = reader.ask()
        reader.end()

    print_report(report)
    for where, copy in torn_copies:
        print_report({"where": where, "done": death.done_before, **inspect(copy)})
        shutil.rmtree(copy)


def _torn(directory: Path, death: Death) -> Iterator[tuple[str, Path]]:
    """Yield a description and a copy of `directory` for each way to cut off the last append before the `death`."""
    if death.appended is None or not (directory / death.appended.file).exists():
        return
    for number, size in enumerate(death.appended.cuts()):
        copy = directory.with_name(f"{directory.name}-{number}")
        shutil.copytree(directory, copy)
        os.truncate(copy / death.appended.file, size)
        file = f"{death.appended.file.name}, of which {size} of {death.appended.to_bytes} bytes are there"
        yield f"{death.where} and amid a write to {file}", copy


# -------------------------------------------------------------------- the interrupted processes


def _write(prepare: _Prepare, directory: Path, traced: bool, parent: Parent) -> Any:
    """Prepare the operation, wait for the parent, and run it; if `traced`, stop before each line."""
    run = prepare(directory)
    # These count the commits made and the commits synced. `_ready_to_commit` has already synced one.
    done = [1, 1]
    parent.send_and_wait(None)
    if traced:
        stop_before_each_line(parent, done)
    run(done)
    sys.settrace(None)
    return {"done": done}


def _ready_to_activate(spec: Spec, directory: Path) -> _Run:
    storage = spec.storage(directory)
    fill(storage, OLD)
    storage.sync()
    restore = storage.begin_restore()
    fill(restore, NEW)
    return lambda _done: restore.activate()


def _ready_to_commit(spec: Spec, directory: Path) -> _Run:
    """Sync the first of `changes`, and return the operation that commits and syncs the others."""
    first, *others = changes()
    storage = spec.prepare(directory)
    _commit(storage, first)
    storage.sync()

    def run(done: list[int]) -> None:
        for number, each in enumerate(others, start=2):
            _commit(storage, each)
            done[0] = number
        storage.sync()
        done[1] = done[0]

    return run


def _refused(spec: Spec, directory: Path, taken_bytes: int, _parent: Parent) -> dict[str, Any]:
    """Commit and sync while disk writes above `taken_bytes` fail. Return the failed call, its error and the rows.

    Afterwards, commit one more row with a working disk.
    """
    first, second, _third = changes()
    storage = spec.prepare(directory)
    _commit(storage, first)
    storage.sync()
    found: dict[str, Any] = {"refused": None}

    def commit_and_sync() -> None:
        for call, run in (("commit", partial(_commit, storage, second)), ("sync", storage.sync)):
            try:
                run()
            except Exception as error:  # noqa: BLE001
                found.update(refused=call, error=type(error).__name__, message=str(error))
                return

    no_room(commit_and_sync, taken_bytes)
    with storage.read() as txn:
        found["rows"] = shown(txn)

    fill(storage, {"kv": {b"room": b"again"}})
    storage.sync()
    return found


def _find_missing_sync(spec: Spec, directory: Path, with_sync: bool, _parent: Parent) -> dict[str, Any]:
    """Check that an engine really syncs, by committing in a process that the kernel kills at its first fsync.

    With `with_sync`, an explicit `sync()` is tested; otherwise the engine's limit on unsynced commits. If the process
    survives, it returns the guarantee that was broken, or "" if there is none to test.
    """
    storage = keep_until_exit(spec.prepare(directory))
    # The first commit may sync for other reasons, such as a new file.
    commit_number(storage, 1)
    storage.sync()
    at_risk = storage.commits_at_risk
    promises_automatic_sync = at_risk is not None and at_risk < AT_RISK_MAX
    if not with_sync and not promises_automatic_sync:
        return {"broken": ""}
    is_trap_installed = die_at_a_sync()
    if not is_trap_installed:
        return {"broken": ""}

    # One commit more than may be at risk must make the engine sync by itself.
    count = 1 if with_sync or at_risk is None else at_risk + 1
    for number in range(2, 2 + count):
        commit_number(storage, number)

    if not with_sync:
        return {"broken": f"commits_at_risk is {at_risk}, but {count} commit(s) returned"}
    storage.sync()
    return {"broken": "durable is claimed, but a commit and sync() returned"}


def _read_corrupt_store(spec: Spec, directory: Path, intact_share: float, _parent: Parent) -> dict[str, Any]:
    """Corrupt a store's files, and read it. The read may succeed or raise StorageError, but nothing else."""
    storage = spec.storage(directory)
    fill(storage, {"kv": {b"%04d" % number: b"%d " % number * 40 for number in range(1_000)}})
    storage.close()
    _corrupt_large_files(directory, intact_share)

    # A C library may crash on such files, which must leave no core dump.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    try:
        storage = spec.storage(directory)
        with storage.read() as txn:
            shown(txn)
    except StorageError as error:
        # Corruption must not be reported as a full disk.
        if isinstance(error, StorageFull):
            raise

    return {}


def _corrupt_large_files(directory: Path, intact_share: float) -> None:
    """Overwrite up to a MiB of each large file with 0xff, after the first `intact_share` of its bytes."""
    for path in directory.rglob("*"):
        if path.is_file() and (size := path.stat().st_size) > SMALL_BYTES:
            with path.open("r+b") as file:
                start = file.seek(int(size * intact_share))
                file.write(b"\xff" * min(size - start, 1 << 20))


def _witness(spec: Spec, directory: Path, parent: Parent) -> Any:
    """Keep a reader open. Report what it sees after the writer has died, and after the next writer has started."""
    opened = spec.reader(directory)
    pinned = opened.read()
    parent.send_and_wait(None)
    with opened.read() as newest, spec.reader(directory).read() as reopened:
        parent.send_and_wait({"pinned": shown(pinned), "newest": shown(newest), "reopened": shown(reopened)})
    return {"pinned": shown(pinned)}


# -------------------------------------------------------------------- later processes


def _use_it(spec: Spec, directory: Path) -> dict[str, Any]:
    return {"reader": alone(partial(_read, spec, directory)), "storage": alone(partial(_use, spec, directory))}


def _go_on_with_it(spec: Spec, directory: Path) -> dict[str, Any]:
    """Reopen the store after a fault in a reader and two writer processes, and return what each of them finds.

    Each writer adds a row: the first dies without closing, the second closes and reopens.
    """
    return {
        "reader": alone(partial(_read, spec, directory)),
        "storage": alone(partial(_go_on, spec, directory, b"first")),
        "later": alone(partial(_go_on, spec, directory, b"second")),
    }


def _read(spec: Spec, directory: Path, _parent: Parent) -> dict[str, Any]:
    """Return the rows that a reader sees before the next writer has cleaned up."""
    opened = spec.reader(directory)
    with opened.read() as txn:
        return {"rows": shown(txn)}


def _use(spec: Spec, directory: Path, _parent: Parent) -> dict[str, Any]:
    """Return the rows that the next writer finds, then use every feature of the store."""
    storage = spec.storage(directory)
    with storage.read() as txn:
        found: dict[str, Any] = {"rows": shown(txn), "generation": storage.generation}

    fill(storage, OLD)
    restore = storage.begin_restore()
    fill(restore, NEW)
    restore.activate()
    storage.sync()
    storage.close()
    storage = spec.storage(directory)
    with storage.read() as txn:
        found.update(rows_then=shown(txn), generation_then=storage.generation)
    return found


def _go_on(spec: Spec, directory: Path, key: bytes, _parent: Parent) -> dict[str, Any]:
    """Return the rows that a writer finds, and add a row under `key`. The second writer also reopens the store."""
    storage = spec.storage(directory)
    with storage.read() as txn:
        found: dict[str, Any] = {"rows": shown(txn), "at_risk": storage.commits_at_risk}

    fill(storage, {"lease": {key: b"later"}})
    storage.sync()
    if key == b"second":
        storage.close()
        storage = spec.storage(directory)
        with storage.read() as txn:
            found["rows_then"] = shown(txn)

    return found


def _commit(storage: Storage, made: list[Change]) -> None:
    with storage.write() as txn:
        change(txn, made)
        txn.commit()


if __name__ == "__main__":
    roles = (creation, activation, activation_beside_a_reader, commits, corruption, full, syncs)
    {role.__name__: role for role in roles}[sys.argv[1]](msgspec.json.decode(sys.argv[2], type=Spec))
