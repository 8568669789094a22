"""Damages one member of a real cluster at a time, and counts what becomes of it.

    python -m tests.robustness.damages --engine sidecar --storage lmdb --damages 100 --folder /tmp/damages

A damage is harmless, mended by the member, or refused with a remedy, which the rig then carries out. Anything else is
a failure: the rig keeps that cluster's folder, and goes on with a new cluster. Each damage has its own seed, which
fixes its kind; the bytes that it hits also depend on the damages before it, and on timing.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from raftkv_testing.deployment import wait_for
from tests.robustness.damage_model import Model, ask
from tests.robustness.damaged_files import KINDS, damage_file
from tests.robustness.invariants import duplicate_leaders
from tests.support.cluster import PATIENCE_S, ClusterNode
from tests.support.commands import raftkv

__all__ = ["CYCLE", "Tally", "soak"]

CYCLE = (*KINDS, "rollback", "clone", *KINDS, KINDS[0], KINDS[0])
"""The kinds of damage of consecutive seeds."""
REPLACE = re.compile(r"raftkv members replace|[Rr]eplace (this|the) node")


@dataclass
class Case:
    """One damage, and what is known of it so far."""

    seed: int
    kind: str
    part: str = "member"
    place: str = ""
    unseen: str = ""
    """The reason why the member cannot see it at once, if there is one."""
    outcome: str = ""
    failure: str = ""

    def __str__(self) -> str:
        return ", ".join(
            filter(None, (f"seed {self.seed}", self.kind, self.place, self.unseen, self.outcome, self.failure))
        )


@dataclass
class Tally:
    cases: list[Case] = field(default_factory=list)
    interrupted: bool = False

    @property
    def failures(self) -> list[str]:
        return [str(case) for case in self.cases if case.failure]

    def __str__(self) -> str:
        rows: dict[str, Counter[str]] = {}
        for case in self.cases:
            for name in ("all", f"{case.part}: {case.unseen or case.kind}"):
                rows.setdefault(name, Counter())[case.outcome] += 1
        outcomes = ("harmless", "mended", "refused", "failed")
        lines = [f"{name:28}" + "".join(f"{rows[name][each]:5} {each}" for each in outcomes) for name in sorted(rows)]
        return "\n".join(lines + self.failures)


class Rig:
    """Three members, which are whole before and after each damage. Raises AssertionError."""

    def __init__(self, folder: Path, engine: str, storage: str, patience_s: float) -> None:
        self._folder, self._engine, self._storage = folder, engine, storage
        self._wait = partial(wait_for, deadline_s=patience_s)
        self._numbers = itertools.count(1)
        self._members = [self._make() for _ in range(3)]
        self._model = Model(patience_s)
        self._dice = random.Random(0)
        self._unmended: dict[str, Case] = {}
        """The last damage in each member's store that has seemed harmless. The scrub does not read LMDB's list of
        free pages, so a later write may still meet it."""

    def start(self) -> None:
        addresses = {node.node_id: node.raft for node in self._members}
        for node in self._members:
            node.configure(addresses, bootstrap=node is self._members[0])
            node.start(wait=False)
        for node in self._members:
            node.wait_ready()
        self._model.write(self._members, self._dice)

    def close(self) -> None:
        for node in self._members:
            node.clean_up()

    def _make(self, node_id: str = "") -> ClusterNode:
        name = f"node{next(self._numbers)}"
        return ClusterNode(
            self._folder / name, node_id=node_id or name, consensus=self._engine, storage=self._storage
        )

    def run(self, case: Case) -> None:
        self._dice.seed(f"{self._storage} {case.seed}")
        victim = self._dice.choice(self._members)
        others = [node for node in self._members if node is not victim]
        case.place = victim.node_id
        if self._dice.random() < 0.08:
            self._model.fill_segment(victim)
        self._model.write(self._members, self._dice, 20)
        harm = {"rollback": self._roll_back, "clone": self._clone}.get(case.kind, self._damage)
        outcome = harm(case, victim, others)
        assert outcome != "harmless" or case.unseen != "hidden row", "nobody noticed the hidden row"
        if (case.part, outcome) == ("store", "harmless"):
            self._unmended[victim.node_id] = case
        case.outcome = outcome
        self._model.write(self._members, self._dice, 10)
        for node in self._members:
            self._wait(partial(self._has_all, node), f"a list at {node.node_id}")
            if _forget_repair(node):
                earlier = self._unmended.pop(node.node_id, None)
                assert earlier, f"{node.node_id} repaired a store that was not damaged"
                earlier.outcome, earlier.unseen = "mended", "met by a later write"
        assert not (found := duplicate_leaders(log.read_text() for log in self._folder.glob("*/output.log"))), found

    def _has_all(self, node: ClusterNode) -> bool:
        assert not _has_ended(node), f"{node.node_id} has ended: {_last_errors(node)}"
        hidden = self._model.hidden_from_list(node)
        assert not hidden, f"{node.node_id} has lost {sorted(hidden)}"
        return hidden is not None

    # ---------------------------------------------------------------- damages

    def _damage(self, case: Case, victim: ClusterNode, others: list[ClusterNode]) -> str:
        state = self._dice.choice(("running", "killed", "stopped", "stopped"))
        if state != "running":
            (victim.kill_all if state == "killed" else victim.stop)()
        with _suspended(victim):
            damage = damage_file(victim.data, case.kind, self._dice, running=state == "running")
        case.part, case.place = damage.part, f"{state} {victim.node_id}, {damage.place}"
        case.unseen = "damaged last frame" if damage.in_last_frame else ""
        rewritten = False
        if state == "running":
            if (outcome := self._settle(case, victim, others)) != "harmless":
                return outcome
            rewritten = any("snapshot file" in each for each in _findings(victim, "disk"))
            victim.kill_all()  # most files are read only at a start
        victim.start(wait=False)
        outcome = self._settle(case, victim, others)
        return "mended" if rewritten and outcome == "harmless" else outcome

    def _roll_back(self, case: Case, victim: ClusterNode, others: list[ClusterNode]) -> str:
        snapshot = victim.folder / "snapshot"
        _copy(victim, snapshot)
        self._model.write([victim], self._dice, 10)
        followed = victim.status()["role"] == "follower"
        victim.kill_all()
        victim.lose_disk()
        snapshot.rename(victim.data)
        victim.start(wait=False)
        outcome = self._settle(case, victim, others)
        assert outcome == "refused" or not followed, "its leader took it back without entries that it had synced"
        return outcome

    def _clone(self, case: Case, victim: ClusterNode, others: list[ClusterNode]) -> str:
        """The remedy is to stop the clone."""
        clone = self._make(victim.node_id)
        clone.configure(options={"node.raft_advertise": victim.raft})
        if boots_first := self._dice.random() < 0.5:
            case.place += ", which boots after its clone"
            victim.stop()
        _copy(victim, clone.data)

        def is_refused() -> bool:
            self._model.write(others, self._dice, 1)
            assert not self._model.hidden_from_list(clone), "the clone serves a short list"
            findings = [each for node in self._members for each in _findings(node, "cloned_member")]
            return _has_ended(clone) or any(victim.node_id in each for each in findings)

        try:
            clone.start(wait=False)
            self._wait(lambda: _has_ended(clone) or _status(clone), "the start of the clone")
            if boots_first:
                victim.start(wait=False)
            self._wait(lambda: self._has_all(victim), "a list at the original")
            self._wait(is_refused, "a finding about the clone")
            assert clone.ready_status() != 200, "the clone is ready"
        finally:
            clone.clean_up()
        clone.lose_disk()
        return "refused"

    # ---------------------------------------------------------------- outcomes

    def _settle(self, case: Case, victim: ClusterNode, others: list[ClusterNode]) -> str:
        """Read from the victim until it is refused, or serves after a scrub that began after the damage."""
        since_s = time.time()

        def is_settled() -> bool:
            time.sleep(0.05)
            hidden = self._model.hidden_from_list(victim)
            if hidden is None:
                return bool(_refusal(victim))
            if hidden | self._model.hidden_from_gets(victim):
                case.unseen = "hidden row"
            self._model.write(others, self._dice, 3)
            status = _status(victim)
            scrub = status.get("scrub")
            if not scrub or scrub["state"] == "running" or scrub["damage"] or scrub["repair"]:
                return False
            if (scrub["ended_s"] or 0) > since_s:
                return status["ready"]
            with suppress(OSError):
                victim.request("POST", "/v1/scrub", port=victim.management_port)
            return False

        try:
            self._wait(is_settled, "a return, a repair or a refusal")
        except AssertionError as error:
            status = _status(victim)
            raise AssertionError(f"{error}; {status.get('reasons')}; {_last_errors(victim)}") from None
        if refusal := _refusal(victim):
            assert REPLACE.search(refusal), f"no remedy: {refusal}"
            self._replace(victim, others)
            return "refused"
        if case.part in ("store", "other") and _forget_repair(victim):
            self._unmended.pop(victim.node_id, None)
            return "mended"
        return "harmless"

    def _replace(self, victim: ClusterNode, others: list[ClusterNode]) -> None:
        victim.clean_up()
        new = self._members[self._members.index(victim)] = self._make()
        new.configure()
        new.start(wait=False)
        urls = ",".join(f"http://{node.management}" for node in others)
        done = raftkv("members", "replace", victim.node_id, new.node_id, new.raft, "--url", urls)
        assert done.returncode == 0, f"the remedy failed: {done.stderr}"
        victim.lose_disk()


def _status(node: ClusterNode) -> dict[str, Any]:
    answer = ask(node, "GET", "/v1/status")
    return answer.json() if answer else {}


def _findings(node: ClusterNode, check: str) -> list[str]:
    return [each["summary"] for each in _status(node).get("findings", []) if each["check"] == check]


def _forget_repair(node: ClusterNode) -> bool:
    """Return whether the node has repaired itself, and let it do so again, as if a day had passed."""
    if has_repaired := (node.data / "repaired").exists():
        (node.data / "repaired").unlink()
    return has_repaired


def _has_ended(node: ClusterNode) -> bool:
    return node.process is None or node.process.poll() is not None


def _refusal(node: ClusterNode) -> str:
    """Return why the node has ended, or why its peers refuse it; "" if neither has happened."""
    if _has_ended(node):
        return f"it ended: {_last_errors(node)}"
    return "".join(each for each in _status(node).get("reasons", []) if f"members replace {node.node_id} " in each)


def _last_errors(node: ClusterNode) -> str:
    return " | ".join([line for line in node.output().splitlines()[-40:] if "[info" not in line][-4:])


@contextmanager
def _suspended(node: ClusterNode) -> Iterator[None]:
    """Keep the node's files still."""
    pids = node.pids()

    def send(number: int) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


def _copy(node: ClusterNode, target: Path) -> None:
    """Take a snapshot of the node's disk. `run` is left out, as it names a socket outside of the directory."""
    with _suspended(node):
        subprocess.run(["cp", "-a", "--sparse=always", node.data, target], check=True)
    shutil.rmtree(target / "run")


def soak(
    folder: Path,
    engine: str,
    storage: str,
    seeds: Iterable[int],
    say: Callable[[Case], object] = print,
    patience_s: float = PATIENCE_S,
) -> Tally:
    """Do one damage for each seed, or until Ctrl-C."""
    tally, waiting = Tally(), deque(Case(seed, CYCLE[(seed - 1) % len(CYCLE)]) for seed in seeds)
    try:
        while waiting:
            root = Path(tempfile.mkdtemp(prefix=f"{engine}-{waiting[0].seed}-", dir=folder))
            with closing(Rig(root, engine, storage, patience_s)) as rig:
                rig.start()
                while waiting:
                    case = waiting.popleft()
                    try:
                        rig.run(case)
                    except (AssertionError, OSError, subprocess.SubprocessError) as error:
                        case.outcome, case.failure = "failed", f"see {root}: {error}"
                    tally.cases.append(case)
                    say(case)
                    if case.failure:
                        break
            if not case.failure:
                shutil.rmtree(root)
    except KeyboardInterrupt:
        tally.interrupted = True
    return tally


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--engine", choices=("pysyncobj", "sidecar"), default="sidecar")
    parser.add_argument("--storage", choices=("lmdb", "memory"), default="lmdb")
    parser.add_argument("--damages", type=int, default=len(CYCLE))
    parser.add_argument("--seed", type=int, default=1, help="of the first damage")
    parser.add_argument("--patience-s", type=float, default=PATIENCE_S, help="how long to wait for each outcome")
    parser.add_argument("--folder", type=Path, default=Path(tempfile.gettempdir()))
    chosen = parser.parse_args()
    chosen.folder.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    seeds = range(chosen.seed, chosen.seed + chosen.damages)
    tally = soak(chosen.folder, chosen.engine, chosen.storage, seeds, partial(print, flush=True), chosen.patience_s)
    print(tally)
    return int(bool(tally.failures) or tally.interrupted)


if __name__ == "__main__":
    sys.exit(main())
