"""Measures the long turns of a process's event loop, from when it serves, and appends them to a file.

A timer reads the processor time of the loop's thread. Unlike a clock, that stands still while the process is stopped
or the machine runs others. So it also misses a loop that waits, for the disk or for another thread's hold on the
interpreter. A second thread samples the stack during a long turn.
"""

import asyncio
import gc
import json
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any

TICK_S = 0.01
SAMPLE_S = 0.02
REPORTED_S = 0.05
FRAMES = 4


def install(path: Path) -> None:
    """Begin once a node has started or a worker admits a caller, because no client waits for a start's imports."""
    _in_node(path)
    _in_workers(path)


def _in_node(path: Path) -> None:
    from raftkv_server.node.runtime import NodeRuntime

    serve = NodeRuntime.serve_until_stopped

    def serving(self: NodeRuntime, *arguments: Any) -> Any:
        Probe(path, "node")
        return serve(self, *arguments)

    NodeRuntime.serve_until_stopped = serving  # type: ignore[method-assign]


def _in_workers(path: Path) -> None:
    from raftkv_server.auth import Authenticator

    enter = Authenticator.enter

    def entering(self: Authenticator, *credentials: Any) -> Any:
        Authenticator.enter = enter  # type: ignore[method-assign]
        Probe(path, sys._getframe(1).f_globals["__name__"].partition(".")[0])
        return enter(self, *credentials)

    Authenticator.enter = entering  # type: ignore[method-assign]


class Probe:
    """Create it on the loop."""

    def __init__(self, path: Path, process: str) -> None:
        self._path = path
        self._process = process
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._report(0.0, "")
        self._loop.call_soon(self._begin)

    def _begin(self) -> None:
        self._wait()
        gc.callbacks.append(self._collecting)
        threading.Thread(target=self._sample, name="loop probe", daemon=True).start()

    def _wait(self) -> None:
        self._samples: list[str] = []
        self._collected_s = 0.0
        self._ticked, self._used_s = time.monotonic(), time.thread_time()
        self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        seconds = time.thread_time() - self._used_s
        if seconds > REPORTED_S:
            (where, _count), *_ = Counter(self._samples or ["one call that no sample saw"]).most_common()
            self._report(seconds, "garbage collection" if self._collected_s > seconds / 2 else where)
        self._wait()

    def _collecting(self, phase: str, _info: Any) -> None:
        if threading.get_ident() == self._thread:
            self._collected_s += time.thread_time() * (1 if phase == "stop" else -1)

    def _sample(self) -> None:
        while True:
            time.sleep(SAMPLE_S)
            if time.monotonic() - self._ticked > 2 * TICK_S:
                frame, names = sys._current_frames().get(self._thread), []
                # Below `__main__` are the frames of the supervisor, of which this process is a fork.
                while frame is not None and (module := frame.f_globals.get("__name__", "")) != "__main__":
                    if module.startswith(("raftkv", "sitecustomize")) and not module.endswith("processes"):
                        names.append(f"{module.rpartition('.')[2]}.{frame.f_code.co_name}")
                    frame = frame.f_back
                if names:
                    self._samples.append(" > ".join(reversed(names[-FRAMES:])))

    def _report(self, seconds: float, where: str) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps([seconds, self._process, where]) + "\n")
