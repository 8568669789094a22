"""Records the clients' requests, times and answers for the checker, one operation per line.

    {"client": 3, "model": "register", "key": "k", "op": "write", "value": "17", "ok": true, "call": 12, "return": 90}

Times are nanoseconds of one clock. An operation without `return` has no known outcome: it stays open for ever, and
may happen at any time. An operation that certainly did not happen is left out. A stale read counts as called before
everything else, so it may show any state up to its return, but no later one.
"""

from __future__ import annotations

import itertools
import json
import time
import zlib
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

__all__ = ["Change", "History", "called"]


def called(level: str) -> int:
    """Return the call time to record for a read at this level that starts now."""
    return 0 if level == "stale" else time.monotonic_ns()


class Change(NamedTuple):
    revision: int
    key: str
    checksum: int | None
    """CRC-32 of the value; None for a delete."""


class History:
    """Writes each operation to the file as it ends."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.open("w", encoding="utf-8")
        self.operations: Counter[str] = Counter()
        """Number of operations, by kind."""
        self.unknown = 0
        self.acknowledged: list[int] = []
        """The end time of each acknowledged write."""
        self.changes: list[Change] = []
        """The changes that these writes made; watchers must see them all."""

    def __enter__(self) -> History:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.close()

    def flush(self) -> None:
        """Flush the file, so that the checker sees everything."""
        self._file.flush()

    def add(self, client: int, model: str, key: str, op: str, *, call: int, ok: bool | None, **values: Any) -> None:
        """Record an operation that ends now. `ok` says whether it took effect; None means unknown."""
        line = {"client": client, "model": model, "key": key, "op": op, "call": call, "ok": bool(ok), **values}
        self.operations[op if call else f"stale {op}"] += 1
        if ok is None:
            self.unknown += 1
        else:
            line["return"] = time.monotonic_ns()
            if ok and op != "read":
                self.acknowledged.append(line["return"])
        self._file.write(json.dumps(line) + "\n")

    def add_changes(self, revision: int, writes: Mapping[str, str | None]) -> None:
        for key, value in writes.items():
            self.changes.append(Change(revision, key, None if value is None else zlib.crc32(value.encode())))

    def longest_pause_s(self, begin: int, end: int) -> float:
        """Return the longest gap between two acknowledged writes in this period."""
        times = [begin, *(ended for ended in self.acknowledged if begin < ended < end), end]
        return max(later - earlier for earlier, later in itertools.pairwise(times)) / 1e9
