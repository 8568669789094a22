"""Other processes of the storage contract: a reader, and writers that get killed or suspended.

    python -m raftkv_testing.storage_child.roles ROLE SPEC

SPEC (JSON, `Spec`) names the engine, its settings and its directory. Results go to standard output, one JSON document
per line. `crashes.py` has the roles that die at every step. Neither file imports pytest or Hypothesis.
"""

from __future__ import annotations

import base64
import itertools
import sys
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Literal, NoReturn

import msgspec

from raftkv_core._util.schema import to_typed
from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import TABLES, ReadTransaction, Restore, Storage, StorageReader, WriteTransaction

__all__ = [
    "NEW",
    "OLD",
    "Change",
    "Origin",
    "Rows",
    "Spec",
    "change",
    "changed_rows",
    "changes",
    "commit_number",
    "fill",
    "numbered_rows",
    "print_report",
    "shown",
    "shown_rows",
]

OLD: Final = {"kv": {b"old": b"1", b"both": b"old"}, "meta": {b"state": b"old"}}
NEW: Final = {"kv": {b"new": b"2", b"both": b"new"}, "changes": {b"c": b"new"}}

_KEPT: Final = 5

Rows = dict[str, dict[bytes, bytes]]
"""Rows by table; empty tables are omitted."""
Change = tuple[str, bytes, bytes | None]
"""Table, key and row; None removes the row."""
Origin = Literal["fresh", "reopened", "restored"]
"""How the store under test was opened. Engines often have separate code, and so separate options, for each way."""


class Spec(msgspec.Struct):
    """How a child process opens the engine.

    `load` and `schema` are the `module:name` of the engine and of its settings class; `settings` is the configuration
    table.
    """

    load: str
    schema: str
    settings: dict[str, Any]
    directory: str
    origin: Origin = "fresh"

    def engine(self) -> type[Storage]:
        found: type[Storage] = _named(self.load)
        return found

    def storage(self, directory: Path | None = None) -> Storage:
        return self.engine()(directory or Path(self.directory), self.checked())

    def prepare(self, directory: Path) -> Storage:
        """Create an empty store of this `origin`."""
        storage = self.storage(directory)
        if self.origin == "reopened":
            storage.close()
            storage = self.storage(directory)
        elif self.origin == "restored":
            storage.begin_restore().activate()
        return storage

    def reader(self, directory: Path | None = None) -> StorageReader:
        return self.engine().open_reader(directory or Path(self.directory), self.checked())

    def checked(self) -> Any:
        return to_typed(self.settings, _named(self.schema))


def fill(target: Storage | Restore, rows: Mapping[str, Mapping[bytes, bytes]]) -> None:
    """Put rows in one commit."""
    with target.write() as txn:
        for table, added in rows.items():
            txn.put_many(table, added.items())
        txn.commit()


def commit_number(storage: Storage, number: int) -> None:
    """Commit rows that depend only on `number`, so that a test can tell which commits survived a kill."""
    with storage.write() as writing:
        writing.put_many("changes", [(b"%08d" % number, _row(number))])
        writing.put("kv", b"%d" % (number % 50), b"%d" % number)
        writing.put("meta", b"number", b"%d" % number)
        writing.delete_many("changes", [b"%08d" % (number - _KEPT)])
        writing.commit()


def numbered_rows(number: int) -> Rows:
    """Return the rows that `committer` leaves after `number` commits."""
    if not number:
        return {}
    first = max(1, number - _KEPT + 1)
    return {
        "meta": {b"number": b"%d" % number},
        "changes": {b"%08d" % each: _row(each) for each in range(first, number + 1)},
        "kv": {b"%d" % (each % 50): b"%d" % each for each in range(max(1, number - 49), number + 1)},
    }


def changes() -> list[list[Change]]:
    """Return the changes of three commits: each puts, replaces and removes rows in several tables. One row is larger
    than any buffer, so that engines that write through a buffer leave part of a commit on the disk."""
    large = b"".join(b"%07d " % number for number in range(20_000))
    return [
        [
            ("kv", b"a", b"1"),
            ("kv", b"b", b"1"),
            ("meta", b"state", b"1"),
            ("changes", b"1", b"1"),
            ("next", b"n", b"1"),
        ],
        [
            ("kv", b"a", b"2"),
            ("meta", b"state", None),
            ("kv", b"b", None),
            ("changes", b"2", large),
            ("kv", b"c", b"2"),
            ("changes", b"1", None),
            ("next", b"n", b"2"),
        ],
        [
            ("next", b"n", None),
            ("kv", b"b", b"3"),
            ("changes", b"2", None),
            ("meta", b"state", b"3"),
            ("kv", b"c", None),
            ("changes", b"3", b"3"),
        ],
    ]


def change(txn: WriteTransaction, made: list[Change]) -> None:
    """Apply the changes `made` to `txn` in order. A row of None is a delete.

    They alternate between the single-row and the batch methods, so that both are tested.
    """
    for number, (table, key, row) in enumerate(made):
        is_batch = number % 2 == 1
        if row is None and is_batch:
            txn.delete_many(table, [key])
        elif row is None:
            txn.delete(table, key)
        elif is_batch:
            txn.put_many(table, [(key, row)])
        else:
            txn.put(table, key, row)


def changed_rows(number: int) -> Rows:
    """Return the rows after the first `number` of `changes`."""
    rows: Rows = {}
    for table, key, row in (each for made in changes()[:number] for each in made):
        held = rows.setdefault(table, {})
        held.pop(key, None)
        if row is not None:
            held[key] = row
    return {table: held for table, held in rows.items() if held}


# -------------------------------------------------------------------- roles


def reader(spec: Spec) -> None:
    """Read a store from this process, as the commands on standard input say, and print a response to each.

    - `open` and `close` the reader;
    - `begin` a snapshot, print its rows with `pinned`, and `end` it;
    - `newest` prints the rows that the reader sees now, and `another` those that a second, short-lived reader sees.
    """
    opened: StorageReader | None = None
    pinned: ReadTransaction | None = None
    for line in sys.stdin:
        word = line.strip()
        answer: Any = "done"
        try:
            if word == "open":
                opened = spec.reader()
            assert opened is not None
            if word == "begin":
                pinned = opened.read()
            elif word == "pinned":
                assert pinned is not None
                answer = shown(pinned)
            elif word == "end":
                assert pinned is not None
                pinned.close()
            elif word == "newest":
                with opened.read() as txn:
                    answer = shown(txn)
            elif word == "another":
                another = spec.reader()
                with another.read() as txn:
                    answer = shown(txn)
                another.close()
            elif word == "close":
                opened.close()
        except (StorageError, NotImplementedError) as error:
            answer = {"error": type(error).__name__, "message": str(error)}

        print_report(answer)


def committer(spec: Spec) -> NoReturn:
    """Commit numbered changes until killed, continuing after the last one. Report each commit; sync every tenth."""
    storage = spec.storage()
    with storage.read() as txn:
        first = int(txn.get("meta", b"number") or b"0") + 1
    for number in itertools.count(first):
        commit_number(storage, number)
        print_report(["committed", number])
        if number % 10 == 0:
            storage.sync()
            print_report(["synced", number])
    raise AssertionError


def holder(spec: Spec) -> None:
    """Commit the rows OLD, and keep the storage open until standard input ends."""
    storage = spec.storage()
    fill(storage, OLD)
    print_report("done")
    sys.stdin.read()
    storage.close()


# -------------------------------------------------------------------- small


def _row(number: int) -> bytes:
    return b"%d " % number * 40


def shown(txn: ReadTransaction) -> list[list[str]]:
    """Return all rows in a form that JSON can hold."""
    return [[table, _text(key), _text(row)] for table in TABLES for key, row in txn.scan(table)]


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def shown_rows(shown: list[list[str]]) -> Rows:
    """Convert the output of `shown` back to rows."""
    rows: Rows = {}
    for table, key, row in shown:
        rows.setdefault(table, {})[base64.b64decode(key)] = base64.b64decode(row)
    return rows


def _named(path: str) -> Any:
    module, _, name = path.partition(":")
    found: Any = import_module(module)
    for part in name.split("."):
        found = getattr(found, part)
    return found


def print_report(answer: Any) -> None:
    """Send a JSON message to the parent process."""
    sys.stdout.buffer.write(msgspec.json.encode(answer) + b"\n")
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    roles = {role.__name__: role for role in (reader, committer, holder)}
    roles[sys.argv[1]](msgspec.json.decode(sys.argv[2], type=Spec))
