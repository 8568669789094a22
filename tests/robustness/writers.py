"""Programs with the Python client that abandon writes, keep writing, and check that no older value comes back.

    with reaching(cluster.nodes), Writers(cluster.nodes, seed=1) as writers:
        ... faults ...
        returned = writers.finish(60.0)         # older values that were there again, one sentence each

The checker of histories cannot see this: a write of unknown outcome may take effect at any later time. Each program
is the only one that writes its key, so it knows which values are newer.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from types import TracebackType
from typing import Final

from raftkv_client import ClientError, OutcomeUnknown, RequestError
from raftkv_testing.deployment import Deployment
from tests.robustness.python_client import add_new_members, client_of

__all__ = ["Writers"]

PROGRAMS: Final = 3
TIMEOUTS_S = (0.3, 1.0, 3.0)
THINK_S = 0.03


class Program:
    """Writes increasing numbers to one key."""

    def __init__(self, nodes: Mapping[str, Deployment], number: int, seed: int, happened: Counter[str]) -> None:
        self._nodes = nodes
        self._key = f"written/{number}"
        self._choice = random.Random(f"{seed} {number}")
        self._happened = happened
        self.db = client_of(nodes)
        self._sent = 0
        self._newest = 0
        """The highest number that was acknowledged or read."""
        self.returned: list[str] = []

    def step(self) -> None:
        add_new_members(self.db, self._nodes)
        if self._choice.random() < 0.3:
            with suppress(ClientError):
                self.check(self._choice.choice(TIMEOUTS_S))
            return
        self._sent += 1
        try:
            self.db.put(self._key, str(self._sent), timeout=self._choice.choice(TIMEOUTS_S))
        except OutcomeUnknown:
            self._happened["write given up"] += 1
        except RequestError as error:
            self._happened[f"write not applied ({error.code})"] += 1
        else:
            self._happened["write acknowledged"] += 1
            self._newest = self._sent

    def check(self, timeout: float) -> None:
        """Read the key, and record it if an older value has returned. Raises ClientError."""
        entry = self.db.get(self._key, timeout=timeout)
        seen = int(entry.text) if entry else 0
        if seen < self._newest:
            self.returned.append(f"{self._key}: {seen} was there again after {self._newest}")
        self._newest = max(seen, self._newest)


class Writers:
    """Runs each program in a thread."""

    def __init__(self, nodes: Mapping[str, Deployment], *, seed: int) -> None:
        self.happened: Counter[str] = Counter()
        self._programs = [Program(nodes, number, seed, self.happened) for number in range(PROGRAMS)]
        self._stopping = threading.Event()
        self._failures: list[BaseException] = []
        self._threads = [threading.Thread(target=self._run, args=(program,)) for program in self._programs]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop()
        for program in self._programs:
            program.db.close()

    def finish(self, patience_s: float) -> list[str]:
        """Stop, read once more, and describe the older values that returned. The nodes must be serving."""
        self._stop()
        for program in self._programs:
            program.check(patience_s)
        if self._failures:
            raise AssertionError("a program met what it did not expect") from self._failures[0]
        return [sentence for program in self._programs for sentence in program.returned]

    def _stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _run(self, program: Program) -> None:
        try:
            while not self._stopping.is_set():
                program.step()
                time.sleep(THINK_S)
        except BaseException as error:  # noqa: BLE001 - the test's thread raises it
            self._failures.append(error)
