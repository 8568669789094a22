"""Destroys a whole cluster that backs itself up, restores it onto new nodes, and compares it with a model.

    python -m tests.robustness.total_loss --engine sidecar --gigabytes 3 --rounds 1

In each round clients write, take locks and change names, while the leader is killed a few times. At a random moment
all three nodes are killed and their folders removed. The restored cluster runs the next round. With `--gigabytes`,
the first one begins with the data of `benchmarks.large`; that needs twelve times as much on the disk.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from raftkv_backup.cli_operations import make_key

from benchmarks.rig.large_data import Data
from benchmarks.rig.processes import own_memory_mib
from raftkv_testing.deployment import Answer, wait_for
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes
from tests.support.commands import RAFTKV

ITEMS = 7
LOCK_TTL_S = 3
JSON = {"Content-Type": "application/json"}


class Destroyed(Exception):
    """Ends the clients."""


class Step(NamedTuple):
    revision: int
    acknowledged_s: float


class Writer:
    """Its keys follow from the number of its steps. Each step is one transaction, which applies only once."""

    def __init__(self, name: str, *, with_names: bool = False) -> None:
        self.prefix = f"model/{name}/"
        self.with_names = with_names
        self.steps: list[Step] = []

    def changes(self, number: int) -> dict[str, str | None]:
        changed = {"count": str(number), number % ITEMS: f"value {number}", (number + 3) % ITEMS: None}
        return {f"{self.prefix}{key}": value for key, value in changed.items()}

    def model(self, revisions: list[int]) -> dict[str, tuple[str, int]]:
        """Return the value and the revision of each key, after steps with these revisions."""
        keys = {
            key: (value, at) for number, at in enumerate(revisions, 1) for key, value in self.changes(number).items()
        }
        return {key: (value, at) for key, (value, at) in keys.items() if value is not None}

    def step(self, send: Callable[..., Answer]) -> None:
        number, counter = len(self.steps) + 1, f"{self.prefix}count"
        if self.with_names:  # so the names are {number - 1}, then with `number`, and then {number}
            send("POST", f"/v1/names/n{number}", {"read": [f"{number}/*"]})
            send("DELETE", f"/v1/names/n{number - 1}")
        transaction = {
            "compare": [{"key": counter, "target": "version", "operator": "=", "value": number - 1}],
            "then": [
                {"op": "delete", "key": key} if value is None else {"op": "put", "key": key, "value": value}
                for key, value in self.changes(number).items()
            ],
            "else": [{"op": "get", "key": counter}],
        }
        done = send("POST", "/v1/txn", transaction).json()
        revision = done["revision"] if done["succeeded"] else done["results"][0]["rows"][0]["mod_revision"]
        self.steps.append(Step(revision, time.time()))


class Proof:
    """`say` gets a line for each round."""

    def __init__(self, folder: Path, engine: str, seed: int, say: Callable[[str], object], gigabytes: float = 0):
        self._folder, self._engine, self._say = folder, engine, say
        self._dice = random.Random(seed)
        self._data = Data(gigabytes) if gigabytes else None
        self._patience_s = PATIENCE_S + 600 * gigabytes
        self._writers = [Writer("a"), Writer("b"), Writer("c", with_names=True)]
        self._tokens = [0]
        self._nodes: list[ClusterNode] = []
        self._destroyed = threading.Event()
        self._service_mib = 0.0
        key, recipient = make_key()
        (folder / "key").write_text(key)
        (folder / "target").mkdir()
        self._source = "--target", str(folder / "target"), "--key-file", str(folder / "key"), "--json"
        self._interval_s = 10 if gigabytes else 0.5
        self._options = {
            "service.use": ["backup"],
            "service.backup.target": folder / "target",
            "service.backup.recipients": [recipient],
            "service.backup.interval_s": self._interval_s,
            "service.backup.full_interval_s": 3_600 if gigabytes else 3,
        }

    def run(self, rounds: int) -> None:
        """Raises AssertionError."""
        file = self._folder / "backup"
        if self._data:
            self._data.write_backup(file)
        with ExitStack() as cluster:
            cluster.enter_context(self._cluster(0, file))
            for number in range(1, rounds + 1):
                epoch = self._nodes[0].status()["history_id"]
                kills, promised, destroyed_s = self._write_and_destroy()
                cluster.close()
                began = time.monotonic()
                fetched, fetch_mib = self._raftkv("backups", "fetch", str(file), "--epoch", epoch, *self._source)
                cut, fetch_s = json.loads(fetched), time.monotonic() - began
                cluster.enter_context(self._cluster(number, file))
                back_s = time.monotonic() - began
                lost_s = destroyed_s - self._compare(cut, promised)
                self._check_locks()
                self._say(
                    f"{self._engine}, round {number}: {kills} kills of the leader; {cut['keys']:,} keys are right; "
                    f"{lost_s:.1f} s lost, with uploads every {self._interval_s} s; fetched in {fetch_s:.0f} s with "
                    f"{fetch_mib:.0f} MiB, serving after {back_s:.0f} s; the service took {self._service_mib:.0f} MiB"
                )
        assert json.loads(self._raftkv("backups", "verify", "--epoch", epoch, *self._source)[0])["faults"] == []

    @contextmanager
    def _cluster(self, number: int, file: Path) -> Iterator[None]:
        """Run three new nodes, with the backup in `file` if there is one."""
        root = self._folder / f"cluster{number}"
        with closing(Nodes(root, self._engine)) as nodes:
            self._nodes = nodes.make(*(f"{letter}{number}" for letter in "xyz"))
            for node in self._nodes:
                node.configure(nodes.addresses(), bootstrap=node is self._nodes[0], options=self._options)
                if file.exists():
                    self._raftkv("restore", str(file), "--config", str(node.config))
            file.unlink(missing_ok=True)
            for node in self._nodes:
                node.start(wait=False)
            for node in self._nodes:
                node.wait_ready(self._patience_s)
            yield
        shutil.rmtree(root)

    def _raftkv(self, *words: str) -> tuple[str, float]:
        """Return the output of a command, and the most memory that it took, in MiB."""
        with subprocess.Popen([*RAFTKV, *words], stdout=subprocess.PIPE) as command:
            assert command.stdout is not None
            output = command.stdout.read().decode()
            _pid, status, used = os.wait4(command.pid, 0)
        assert status == 0, words
        return output, used.ru_maxrss / 1024

    # ---------------------------------------------------------------- the disaster

    def _write_and_destroy(self) -> tuple[int, int, float]:
        """Returns the number of kills, the newest revision that a status called saved, and the time of the end."""
        self._destroyed.clear()
        kills = self._dice.randint(1, 2)
        with ThreadPoolExecutor() as pool:
            jobs = [pool.submit(self._repeat, writer.step) for writer in self._writers]
            jobs.append(pool.submit(self._repeat, self._take_lock))
            try:
                for kill in range(kills):
                    promised = self._wait_saved(jobs)
                    self._pause()
                    leader = self._leader()
                    leader.kill_all()
                    leader.start(wait=False)
                    if kill < kills - 1 or self._dice.random() < 0.7:  # otherwise the end may come in the election
                        leader.wait_ready(self._patience_s)
                        promised = self._wait_saved(jobs)
                self._pause()
                destroyed_s = time.time()
                list(pool.map(ClusterNode.kill_all, self._nodes))
            finally:
                self._destroyed.set()
        for job in jobs:
            job.result()
        return kills, promised, destroyed_s

    def _pause(self) -> None:
        time.sleep(self._dice.uniform(0, 2 + self._interval_s))

    def _statuses(self) -> Iterator[dict[str, Any]]:
        for node in self._nodes:
            with suppress(OSError):
                if (answer := node.request("GET", "/v1/status")).status == 200:
                    yield answer.json()
                self._service_mib = max([self._service_mib, *map(own_memory_mib, node.pids("service"))])

    def _leader(self) -> ClusterNode:
        def find() -> ClusterNode | None:
            leading = {status["node_id"] for status in self._statuses() if status["role"] == "leader"}
            return next((node for node in self._nodes if node.node_id in leading), None)

        return wait_for(find, "a leader", self._patience_s)

    def _wait_saved(self, jobs: list[Any]) -> int:
        """Wait until a write that begins now is in a backup. Returns the revision that the leader calls saved."""
        steps = self._writers[0].steps
        wanted = len(steps) + 1

        def saved() -> int:
            for job in jobs:
                if job.done():
                    job.result()
            time.sleep(0.2)
            figures = (status["figures"].get("services", {}).get("backup", {}) for status in self._statuses())
            revision = int(max((each.get("saved_revision", 0) for each in figures), default=0))
            return revision if len(steps) > wanted and revision >= steps[wanted].revision else 0

        return wait_for(saved, "a backup of a new write", self._patience_s)

    def _repeat(self, work: Callable[[Callable[..., Answer]], None]) -> None:
        with suppress(Destroyed):
            while not self._destroyed.wait(0.02):
                work(self._send)

    def _send(self, method: str, path: str, document: Any = None) -> Answer:
        """Repeat a request until a node has an answer."""
        body = None if document is None else json.dumps(document).encode()
        deadline = time.monotonic() + self._patience_s
        while not self._destroyed.is_set():
            node = random.choice(self._nodes)
            port = node.management_port if path.startswith("/v1/names") else None
            with suppress(OSError):
                answer = node.request(method, path, body, JSON if body else None, port=port, timeout_s=PATIENCE_S)
                if answer.status < 500:
                    assert answer.status in {"DELETE": (200, 404), "POST": (200, 409)}.get(method, (200,)), answer
                    return answer
            assert time.monotonic() < deadline, f"no answer to {method} {path}"
            time.sleep(0.05)
        raise Destroyed

    def _take_lock(self, send: Callable[..., Answer]) -> None:
        """It is never released, so the backups see locks begin and expire."""
        if (answer := send("POST", f"/v1/locks/{len(self._tokens)}-{time.time()}?ttl_s={LOCK_TTL_S}")).status == 200:
            self._tokens.append(int(answer.json()["token"]))
        time.sleep(0.1)

    # ---------------------------------------------------------------- the comparison

    def _rows(self, prefix: str) -> list[dict[str, Any]]:
        return self._send("GET", f"/v1/kv?prefix={prefix}&limit=1000").json()["rows"]

    def _compare(self, cut: dict[str, Any], promised: int) -> float:
        """Compare the restored cluster with the model at the backup's revision, where the writers then continue.
        Returns the backup's time."""
        self._destroyed.clear()
        cut_s = datetime.fromisoformat(cut["time"].replace("Z", "+00:00")).timestamp()
        assert cut["revision"] >= promised, "the status called a revision saved that is not"
        for writer in self._writers:
            found = {row["key"]: (row["value"], row["mod_revision"]) for row in self._rows(writer.prefix)}
            kept = [step for step in writer.steps if step.revision <= cut["revision"]]
            assert all(step.acknowledged_s >= cut_s for step in writer.steps[len(kept) :]), "an older write is lost"
            count, revision = found.get(f"{writer.prefix}count", ("0", 0))
            if int(count) == len(writer.steps) + 1 and revision <= cut["revision"]:  # its answer was lost
                kept.append(Step(revision, cut_s))
            assert found == writer.model([step.revision for step in kept])
            self._tokens += [step.revision for step in writer.steps[-1:]]
            writer.steps[:] = kept
            if writer.with_names:
                names = {each["name"]: each["read"] for each in self._send("GET", "/v1/names").json()["names"]}
                last, following = ({f"n{n}": [f"{n}/*"]} if n else {} for n in (len(kept), len(kept) + 1))
                assert names in (last, last | following, following), (names, len(kept))
        if self._data:
            assert cut["keys"] > self._data.small + self._data.large
            for key, value in islice(self._data.pairs(), 0, None, 9_973):
                assert self._send("GET", f"/v1/kv/{key.decode()}").body == value
        return cut_s

    def _check_locks(self) -> None:
        """Every restored lock ends, and a new token is above all that the lost cluster gave out."""
        wait_for(lambda: not self._rows("locks/"), "the end of the restored locks", self._patience_s)
        highest = max(self._tokens)
        self._take_lock(self._send)
        assert self._tokens[-1] > highest > 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--engine", choices=("pysyncobj", "sidecar"), default="sidecar")
    parser.add_argument("--gigabytes", type=float, default=0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftkv-loss-") as folder:
        Proof(Path(folder), arguments.engine, arguments.seed, print, arguments.gigabytes).run(arguments.rounds)


if __name__ == "__main__":
    main()
