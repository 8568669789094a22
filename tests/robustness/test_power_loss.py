"""Power loss under a real node: acknowledged writes survive, and the store is consistent.

The data directory lies on a file system whose shutdown call drops whatever was not synced. Each round strikes
while clients write, kills every process, mounts what is left and starts the node on it. FAULT_ROUNDS says how
often (`make soak ARGS="--rounds 20"`).
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftkv_testing.deployment import DEADLINE_S, Deployment
from raftkv_testing.mounts import Image, Mounts
from tests.integration.killing import killed_at
from tests.robustness.engines import EACH_LOG
from tests.robustness.invariants import rows, unsound
from tests.robustness.load import Ledger, Load
from tests.support.commands import raftkv
from tests.support.options import set_options

pytestmark = [pytest.mark.long, pytest.mark.needs("root", "loop_devices", "mount"), pytest.mark.timeout(1_800)]

ROUNDS = int(os.environ.get("FAULT_ROUNDS", "1"))
STEPS_MAX = 200
"""Upper bound on the steps of one `migrate`. The test ends earlier, once a run completes uninterrupted."""
IMAGE_BYTES = 256 << 20
"""The image is sparse: only written blocks take space."""
LOG_POINTERS = {"solo": "log/pointer", "sidecar": "consensus/raft/state.json"}

SMALL = """
[cluster.settings]
history_bytes = 4194304
[limits]
space_low_bytes = 1048576
commit_delay_ms = {commit_delay_ms}
[log]
segment_bytes = 16777216
sync = {sync}
"""


class Machine:
    """A node whose power can be cut, with its clients' ledger across all restarts."""

    def __init__(
        self, folder: Path, mounts: Mounts, storage: str, engine: str, *, sync: bool, commit_delay_ms: int
    ) -> None:
        self.image: Image = mounts.image(folder / "disk", IMAGE_BYTES)
        self.node = Deployment(
            folder,
            storage=storage,
            consensus=engine,
            extra=SMALL.format(sync=str(sync).lower(), commit_delay_ms=commit_delay_ms),
            data=self.image.path / "data",
            mounts=mounts,
        )
        self.engine = engine
        self.ledger = Ledger()
        self.lives = 0

    def live(self, strike: Callable[[Load], object], *, clients: int = 6, value_bytes: int = 200) -> list[str]:
        """Start on the existing data and return its faults. In between, write until `strike` returns and cut the
        power.
        """
        self.lives += 1
        self.node.start()
        found = self._faults()
        self._remove_all()
        with Load(self.node, f"life{self.lives}-", clients=clients, value_bytes=value_bytes) as load:
            try:
                strike(load)
                self.image.lose_power()
            finally:
                self.node.kill_all()
        self.ledger.add(load.ledger)
        self.image.unmount()
        self.image.mount()
        return found

    def _remove_all(self) -> None:
        """Delete all keys, so that many rounds fit into a small image. This is one more acknowledged write."""
        answer = self.node.request("DELETE", "/v1/kv?all=true")
        assert answer.status == 200, answer
        self.ledger.removed_all(answer.json()["revision"])

    def end(self) -> list[str]:
        """Start on the existing data, stop again, and return the data's faults."""
        with self.node.started():
            return self._faults()

    def _faults(self) -> list[str]:
        found = [*self.ledger.faults(rows(self.node)), *unsound(self.node)]
        if self.node.status()["revision"] < self.ledger.revision:
            found.append(f"revision {self.ledger.revision} was acknowledged and is not reached")
        return found


@pytest.fixture
def mounts() -> Iterator[Mounts]:
    with Mounts() as made:
        yield made


@pytest.fixture
def machine(tmp_path: Path, mounts: Mounts) -> Iterator[Callable[..., Machine]]:
    made: list[Machine] = []

    def make(storage: str, engine: str, *, sync: bool = True, commit_delay_ms: int = 20) -> Machine:
        made.append(Machine(tmp_path, mounts, storage, engine, sync=sync, commit_delay_ms=commit_delay_ms))
        return made[-1]

    yield make
    for each in made:
        each.node.clean_up()


def trimmed(machine: Machine, load: Load) -> None:
    """Return just as the file that says where the log begins is replaced, which allows its first segments to go."""
    pointer = machine.node.data / LOG_POINTERS[machine.engine]
    load.wait_for(1)
    before = pointer.stat().st_ino
    end = time.monotonic() + DEADLINE_S
    while pointer.stat().st_ino == before:
        time.sleep(0.0005)
        assert time.monotonic() < end, f"the log was not trimmed: {machine.node.status()}"


@pytest.mark.parametrize("engine", EACH_LOG)
@pytest.mark.parametrize("storage", ["lmdb", "memory"])
def test_acknowledged_writes_survive_power_loss_during_writes(
    machine: Callable[..., Machine], storage: str, engine: str
) -> None:
    """Every acknowledged write survives, unknown ones may, and nothing else appears. The digest is correct."""
    struck = machine(storage, engine)
    for round_ in range(ROUNDS):
        writes = random.Random(round_).randrange(1, 500)
        assert struck.live(lambda load, writes=writes: load.wait_for(writes)) == []
    assert struck.end() == []


@pytest.mark.parametrize("engine", EACH_LOG)
@pytest.mark.parametrize("storage", ["lmdb", "memory"])
def test_acknowledged_writes_survive_power_loss_after_a_log_trim(
    machine: Callable[..., Machine], storage: str, engine: str
) -> None:
    """The entries of the log segments that were just deleted are safe in storage."""
    struck = machine(storage, engine, commit_delay_ms=5_000)  # so that each commit holds more than a segment does
    for _round in range(ROUNDS):
        assert struck.live(lambda load: trimmed(struck, load), clients=3, value_bytes=300_000) == []
    assert struck.end() == []


def test_checker_detects_lost_writes_without_sync(machine: Callable[..., Machine]) -> None:
    """With `[log] sync = false` acknowledged writes are lost, and the check that the others rely on says so."""
    struck = machine("lmdb", "solo", sync=False, commit_delay_ms=10_000)
    struck.live(lambda load: load.wait_for(100))
    lost = struck.end()
    assert any("missing, not one of" in fault for fault in lost), "power loss took nothing that was not synced"


def test_consensus_engine_migration_survives_power_loss_at_each_step(tmp_path: Path, mounts: Mounts) -> None:
    """`migrate` loses power at each step in turn, and right after its end. The next run finishes an interrupted one,
    a finished one is durable, and the node continues with all sealed data.
    """
    image = mounts.image(tmp_path / "disk", IMAGE_BYTES)
    extra = SMALL.format(sync="true", commit_delay_ms=20)
    node = Deployment(tmp_path, storage="lmdb", extra=extra, data=image.path / "data", mounts=mounts)
    with node.started():
        for number in range(50):
            assert node.request("PUT", f"/v1/kv/key{number % 40}", b"%d" % number).status == 204
        sealed = raftkv("seal", "--config", node.config, "--yes", enter=node.enter)
        assert sealed.returncode == 0, sealed.stderr
        before, held = node.status(), rows(node)
        assert node.stop() == 0
    cut_short = 0
    words = ("migrate", "--config", node.config, "--to", "pysyncobj", "--yes")
    for step in range(1, STEPS_MAX, 1 if ROUNDS > 1 else 6):
        done = killed_at(step, image.path / "data", *words, enter=node.enter)
        image.lose_power()
        image.unmount()
        image.mount()
        if done is not None:
            assert done.returncode == 0, done.stderr
            break
        cut_short += 1
    else:
        raise AssertionError(f"more than {STEPS_MAX} steps")
    assert cut_short > 3
    set_options(node, {"consensus.use": "pysyncobj"})
    with node.started():
        after = node.status()
        assert after["history_id"] == before["sealed"]["next_history_id"]
        assert [after[same] for same in ("digest", "revision")] == [before[same] for same in ("digest", "revision")]
        assert rows(node) == held
        assert unsound(node) == []
        assert node.request("PUT", "/v1/kv/after", b"x").status == 204
