"""Processes of the storage contract that lose power after each kind of commit.

    python -m raftkv_testing.storage_child.power_losses ROLE SPEC

`__all__` lists the roles. For each power loss, one document goes to standard output: when it happened, the rows that
the contract allows afterwards, and what the next process found.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from raftkv_core.interfaces.storage import Storage
from raftkv_testing.storage_child.kill_points import Parent, alone, keep_until_exit
from raftkv_testing.storage_child.roles import NEW, OLD, Spec, fill, print_report, shown
from raftkv_testing.storage_child.synced_files import SyncedFiles, Unobservable

__all__ = ["inherited", "synced", "unsynced"]

_WRITES: Final = (
    ("put", (b"one", b"1")),
    ("put_many", ([(b"%d" % number, bytes(50)) for number in range(1_500)],)),
    ("delete_many", ([b"%d" % number for number in range(1_500)],)),
    ("delete", (b"one",)),
)
"""Each write method gets its own commit, because an engine may note in only some of them that a sync is due."""


def synced(spec: Spec) -> None:
    """Lose power after each `sync` and after `activate`."""
    _run(spec, _sync_each_commit)


def unsynced(spec: Spec) -> None:
    """Lose power after each commit, without a call of `sync`."""
    _run(spec, _rely_on_commits)


def inherited(spec: Spec) -> None:
    """Lose power after a `sync` in a process whose predecessor committed and was killed."""
    _run(spec, _commit_without_sync, _sync_without_commit)


def _run(spec: Spec, *processes: Callable[[Spec, Path, Parent], None]) -> None:
    """Run the processes in turn. At each of their reports, open a copy of the synced files, and print what it has."""
    spec.engine()  # import it once, not in each fork
    directory = Path(spec.directory) / "live"
    copy = Path(spec.directory) / "copy"
    with closing(SyncedFiles(directory)) as files:
        for work in processes:
            for report in files.run(partial(work, spec, directory)):
                files.copy_to(copy)
                print_report({**report, "found": alone(partial(_reopen, spec, copy))})
                shutil.rmtree(copy)


def _sync_each_commit(spec: Spec, directory: Path, parent: Parent) -> None:
    """Ask for a power loss after each kind of synced commit and after `activate`; no row may be lost."""
    storage = keep_until_exit(spec.prepare(directory))
    for commit in _commit_in_each_way(storage):
        storage.sync()
        parent.send_and_wait({"after": f"{commit} and sync", "allowed": [_rows(storage)]})

    with storage.read():
        fill(storage, OLD)
        storage.sync()
        parent.send_and_wait({"after": "a sync beside an open snapshot", "allowed": [_rows(storage)]})

    restore = storage.begin_restore()
    fill(restore, NEW)
    restore.activate()
    parent.send_and_wait({"after": "activate", "allowed": [_rows(storage)]})


def _rely_on_commits(spec: Spec, directory: Path, parent: Parent) -> None:
    """Ask for a power loss after each unsynced commit; at most `commits_at_risk` commits may be lost."""
    storage = keep_until_exit(spec.prepare(directory))
    storage.sync()
    states = [_rows(storage)]
    for commit in _commit_in_each_way(storage):
        states.append(_rows(storage))
        at_risk = storage.commits_at_risk
        allowed = states if at_risk is None else states[-1 - at_risk :]
        parent.send_and_wait({"after": f"{commit} with commits_at_risk = {at_risk}", "allowed": allowed})


def _commit_without_sync(spec: Spec, directory: Path, _parent: Parent) -> None:
    storage = keep_until_exit(spec.prepare(directory))
    fill(storage, OLD)
    storage.sync()
    fill(storage, NEW)


def _sync_without_commit(spec: Spec, directory: Path, parent: Parent) -> None:
    storage = keep_until_exit(spec.storage(directory))
    storage.sync()
    parent.send_and_wait({"after": "a sync of an earlier process's commits", "allowed": [_rows(storage)]})


def _commit_in_each_way(storage: Storage) -> Iterator[str]:
    """Make one commit at a time, and yield its description."""
    for method, arguments in _WRITES:
        with storage.write() as txn:
            getattr(txn, method)("kv", *arguments)
            txn.commit()
        yield f"a commit of {method}"

    fill(storage, {"meta": {b"step": b"rollback"}})
    storage.write().close()
    yield "a commit before a rollback"
    storage.maintain()
    fill(storage, {"meta": {b"step": b"maintain"}})
    yield "a commit after maintain"
    restore = storage.begin_restore()
    fill(storage, {"meta": {b"step": b"restore"}})
    yield "a commit during a restore"
    restore.discard()
    fill(storage, {"meta": {b"step": b"discard"}})
    yield "a commit after discard"


def _rows(storage: Storage) -> list[list[str]]:
    with storage.read() as txn:
        return shown(txn)


def _reopen(spec: Spec, directory: Path, _parent: Parent) -> dict[str, Any]:
    return {"rows": _rows(spec.storage(directory))}


if __name__ == "__main__":
    roles = {role.__name__: role for role in (synced, unsynced, inherited)}
    try:
        roles[sys.argv[1]](msgspec.json.decode(sys.argv[2], type=Spec))
    except Unobservable as error:
        print_report({"unchecked": str(error)})
