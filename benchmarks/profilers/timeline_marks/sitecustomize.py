"""Record when the functions in `MARKS`, or all functions, are called. `benchmarks.timeline` puts this folder first on
Python's path, so Python runs this module at its start. Each process writes a file of times and one of names."""

from __future__ import annotations

import functools
import importlib.machinery
import itertools
import mmap
import os
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any, Final

_HTTP: Final = "raftkv_transport_http_falcon."
_RAFT: Final = "raftkv_consensus_pysyncobj."

MARKS: Final[dict[str, list[tuple[str, str]]]] = {
    _HTTP + "connections.connection": [("ServerConnection.data_received", "request read")],
    "raftkv_server.ipc.client": [("NodeClient.flush", "to the node"), ("NodeClient.received", "from the node")],
    "raftkv_server.node.ipc_server": [
        ("_Connection._propose", "command read"),
        ("_Connection.resolved", "outcome known"),
    ],
    "raftkv_server.node.writes.proposer": [("Proposer._send", "entry packed")],
    "raftkv_server.wal.log": [("DurableLog.append", "entry to the log"), ("DurableLog._on_report", "entry synced")],
    "raftkv_server.wal.disk": [("_RealFile.write", "write begins"), ("ThreadExecutor.call_soon", "write ended")],
    "raftkv_server.node.fsm_adapter": [("StateMachineAdapter.apply", "applied")],
    _RAFT + "peer_transport": [("PeerTransport.send", "to a peer")],
    _RAFT + "replication": [
        ("Replicator.begin_round", "send entries"),
        ("Replicator._on_append", "entry read"),
        ("Replicator._on_ack", "acknowledgement read"),
    ],
    _RAFT + "pysyncobj_consensus": [
        ("PySyncObjConsensus._step", "turn"),
        ("PySyncObjConsensus._apply_batch", "apply"),
    ],
}
"""Functions to mark, and the meaning of their calls."""

FILE_BYTES: Final = 64 << 20
RECORD: Final = struct.Struct("=qq")


class _Finder:
    """Finds modules as usual, and wraps the marked functions in them."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in MARKS else None
        if spec is not None and isinstance(spec.loader, importlib.machinery.SourceFileLoader):
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                for function, meaning in MARKS[name]:
                    owner, _, method = function.partition(".")
                    _wrap(getattr(module, owner), method, meaning)

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def _wrap(owner: Any, method: str, meaning: str) -> None:
    function: Callable[..., Any] = getattr(owner, method)

    @functools.wraps(function)
    def marked(*arguments: Any, **named: Any) -> Any:
        _record.note(meaning, meaning)
        return function(*arguments, **named)

    setattr(owner, method, marked)


class _Record:
    """Records the function calls of this process in two files: timestamps and function names."""

    def begin(self) -> None:
        """Open new files; also called in a forked child."""
        sys.setprofile(None)
        file = Path(os.environ["BENCHMARK_TIMELINE"]) / str(os.getpid())
        with file.open("w+b") as opened:
            opened.truncate(FILE_BYTES)
            self._file = mmap.mmap(opened.fileno(), FILE_BYTES)
        self._places, self._fresh = itertools.count(), itertools.count()
        self._names = file.with_suffix(".names").open("w", buffering=1)
        self._numbers: dict[str | CodeType, int] = {}
        if "BENCHMARK_EVERY_CALL" in os.environ:
            threading.setprofile(self._called)
            sys.setprofile(self._called)

    def note(self, what: str | CodeType, name: str) -> None:
        number = self._numbers.get(what)
        if number is None:
            number = self._numbers[what] = next(self._fresh)  # `next` is safe with several threads
            self._names.write(f"{number}\t{name}\n")
        place = RECORD.size * next(self._places)
        if place < FILE_BYTES:
            RECORD.pack_into(self._file, place, time.monotonic_ns(), number)

    def _called(self, frame: FrameType, event: str, _argument: object) -> None:
        """Python's profiling hook."""
        if event == "call":
            code = frame.f_code
            self.note(code, f"{code.co_filename}\t{getattr(code, 'co_qualname', code.co_name)}")


_record: Final = _Record()
if "RAFTKV_RESOLVED" in os.environ:
    _record.begin()
    os.register_at_fork(after_in_child=_record.begin)
    if "BENCHMARK_EVERY_CALL" not in os.environ:
        sys.meta_path.insert(0, _Finder)
elif "BENCHMARK_TIMELINE" in os.environ:
    os.pipe()  # with these open, the supervisor starts new interpreters instead of forks, and each runs this module
