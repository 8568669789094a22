"""Members compare digests through the log. One that differs from a majority is permanently faulty."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from raftkv_core import commands
from raftkv_core.commands import Op, Outcome
from raftkv_core.errors import Unavailable
from raftkv_core.values import Position
from raftkv_server.fsm.context import Check
from raftkv_server.node.findings import summaries
from raftkv_server.node.storage.digest_check import DigestCheck

Virtual = Callable[[Any], Any]

SOUND, OTHER, THIRD = (1, 2), (1, 3), (9, 2)


class Machine:
    """The part of the state machine that the check uses."""

    def __init__(self) -> None:
        self.checks: list[Check] = []
        self.taken: dict[int, tuple[int, int]] = {}
        self.accepts_commands = True
        self.history_id, self.applied = b"epoch", Position(7, 1)

    def digests_at(self, _history_id: bytes, _position: Position) -> tuple[int, int]:
        return SOUND

    def take_digest_reports(self) -> list[Check]:
        checks, self.checks = self.checks, []
        return checks

    def digests(self) -> dict[int, tuple[int, int]]:
        return self.taken

    @property
    def digest_index(self) -> int:
        return max(self.taken, default=0)


class Bench:
    def __init__(self, logger: Any, members: int = 3) -> None:
        self.machine = Machine()
        self.members = [f"node{number}" for number in range(1, members + 1)]
        self.proposed: list[asyncio.Future[Outcome]] = []
        self.said: list[list[Any]] = []
        self.told: list[str] = []
        self.marked: list[str] = []
        self.full = False
        self.logger = logger
        self.check = self.begin()

    def begin(self) -> DigestCheck:
        """Create node1's check, as after a restart."""
        return DigestCheck(
            self.machine,  # type: ignore[arg-type]
            self.propose,
            node_id="node1",
            members=lambda: self.members,
            faulty="".join(self.marked),
            mark_faulty=self.note,
            on_faulty=self.told.append,
            logger=self.logger,
        )

    def note(self, reason: str) -> None:
        if self.full:
            raise OSError(28, "No space left on device")
        self.marked.append(reason)

    def propose(self, command: bytes, _timeout_s: float) -> asyncio.Future[Outcome]:
        self.said.append(msgpack.unpackb(command))
        self.proposed.append(asyncio.get_running_loop().create_future())
        return self.proposed[-1]

    def collect_digests(self, index: int, *said: tuple[int, int], first: int = 1) -> None:
        """Deliver the digests at `index` from node `first` and the following ones."""
        for number, digests in enumerate(said, first):
            self.machine.checks.append(Check(f"node{number}", index, digests))
            self.check.poll()


@pytest.fixture
def bench(logger: Any) -> Bench:
    return Bench(logger)


def test_only_the_newest_digest_is_reported(virtual: Virtual, bench: Bench) -> None:
    """A node that catches up reports only its newest digest each time, not every one that it passed."""

    async def work() -> None:
        bench.check.poll()
        assert bench.said == []
        bench.machine.taken = {1_024: SOUND}
        bench.check.poll()
        bench.check.poll()
        assert bench.said == [[Op.CHECK, None, "node1", 1_024, list(SOUND)]]
        bench.machine.taken = {1_024: SOUND, 2_048: OTHER, 3_072: THIRD}
        bench.check.poll()
        assert len(bench.said) == 1
        bench.proposed[0].set_exception(Unavailable("nobody leads"))
        await asyncio.sleep(0)
        bench.check.poll()
        assert bench.said[1:] == [[Op.CHECK, None, "node1", 3_072, list(THIRD)]]

    virtual(work())


def test_sealed_store_reports_no_digest(virtual: Virtual, bench: Bench) -> None:
    """The report would be refused, and a sealed store applies nothing that could differ."""

    async def work() -> None:
        bench.machine.accepts_commands = False
        bench.machine.taken = {1_024: SOUND}
        bench.check.poll()
        assert bench.said == []

    virtual(work())


def test_single_node_reports_no_digest(virtual: Virtual, logger: Any) -> None:
    """There is nobody to compare with."""

    async def work() -> None:
        bench = Bench(logger, members=1)
        bench.machine.taken = {1_024: SOUND}
        bench.check.poll()
        assert bench.said == []

    virtual(work())


def test_members_that_agree_raise_no_alarm(bench: Bench) -> None:
    bench.collect_digests(1_024, SOUND, SOUND)
    assert bench.check.agreed_index == 0, "one has not said anything yet"
    bench.collect_digests(1_024, SOUND, first=3)
    assert bench.check.agreed_index == 1_024
    assert (summaries(bench.check.findings(), "alarms"), bench.check.faulty, bench.told) == ([], "", [])
    bench.check.refuse()


def test_member_with_a_minority_digest_is_permanently_marked_faulty(bench: Bench) -> None:
    """The node serves nothing that may be wrong, stays faulty after a restart, and later agreement
    changes nothing."""
    bench.collect_digests(1_024, OTHER, SOUND)
    assert not bench.check.faulty, "two of three differ: nobody knows yet which of them is wrong"
    assert summaries(bench.check.findings(), "alarms") == ["the data of node1 and node2 differs at index 1024"]
    bench.collect_digests(1_024, SOUND, first=3)
    assert "(node1) differs from that of a majority of the members at index 1024" in bench.check.faulty
    assert summaries(bench.check.findings(), "alarms") == ["the data of node1 differs at index 1024"]
    assert bench.told == [bench.check.faulty]
    assert bench.logger.said("members hold different data")
    with pytest.raises(Unavailable, match="use another node") as caught:
        bench.check.refuse()
    assert (caught.value.code, caught.value.outcome) == ("faulty", "not_applied")
    bench.collect_digests(2_048, SOUND, SOUND, SOUND)
    assert summaries(bench.check.findings(), "alarms") == []
    assert bench.check.faulty

    again = bench.begin()
    assert again.faulty == bench.check.faulty
    again.begin()
    assert bench.told == [again.faulty] * 2
    assert again.metrics() == {"agreed_index": 0, "differing": 0, "faulty": 1}


def test_digest_alarm_lasts_until_all_members_agree(bench: Bench) -> None:
    """The alarm also ends when another node replaces the faulty one."""
    bench.collect_digests(1_024, SOUND, SOUND, THIRD)
    assert summaries(bench.check.findings(), "alarms") == ["the data of node3 differs at index 1024"]
    assert (bench.check.faulty, bench.told, bench.marked) == ("", [], [])
    bench.check.refuse()
    bench.collect_digests(2_048, SOUND, SOUND)
    assert summaries(bench.check.findings(), "alarms"), "node3 has not said anything of this index"
    bench.members = ["node1", "node2", "node4"]
    bench.collect_digests(3_072, SOUND, SOUND)
    bench.collect_digests(3_072, SOUND, first=4)
    assert summaries(bench.check.findings(), "alarms") == []


@pytest.mark.parametrize(("members", "said"), [(2, [SOUND, OTHER]), (3, [SOUND, OTHER, THIRD])])
def test_no_member_is_faulty_without_a_majority_digest(
    logger: Any, members: int, said: list[tuple[int, int]]
) -> None:
    """Every node raises the alarm and keeps running."""
    bench = Bench(logger, members)
    bench.collect_digests(1_024, *said)
    assert summaries(bench.check.findings(), "alarms") == [
        f"the data of {' and '.join(bench.members)} differs at index 1024"
    ]
    assert not bench.check.faulty


def test_digest_majority_ignores_reports_from_removed_members(logger: Any) -> None:
    """A removed node's report no longer counts, and two of five that agree are not a majority."""
    bench = Bench(logger, 5)
    bench.collect_digests(1_024, OTHER, SOUND, SOUND)
    assert not bench.check.faulty
    bench.members.remove("node4")
    bench.collect_digests(1_024, SOUND, first=4)
    assert not bench.check.faulty
    bench.collect_digests(1_024, SOUND, first=5)
    assert bench.check.faulty


def test_member_is_marked_faulty_once_late_digest_reports_form_a_majority_against_it(logger: Any) -> None:
    """The first reports all differ, and then the remaining members agree on another digest."""
    bench = Bench(logger, 5)
    bench.collect_digests(1_024, OTHER, THIRD)
    bench.collect_digests(1_024, SOUND, SOUND, first=3)
    assert not bench.check.faulty
    bench.collect_digests(1_024, SOUND, first=5)
    assert bench.check.faulty
    assert summaries(bench.check.findings(), "alarms") == ["the data of node1 and node2 differs at index 1024"]


def test_old_digest_report_does_not_hide_a_newer_mismatch(bench: Bench) -> None:
    """A node that catches up sends late checks of older indexes."""
    bench.collect_digests(2_048, SOUND, SOUND, OTHER)
    bench.collect_digests(1_024, SOUND, SOUND, SOUND)
    assert summaries(bench.check.findings(), "alarms") == ["the data of node3 differs at index 2048"]
    assert bench.check.agreed_index == 0


def test_digest_mismatch_raises_no_alarm_if_all_members_agree_at_a_later_index(bench: Bench) -> None:
    """A late check of such an index raises no alarm."""
    bench.collect_digests(1_024, SOUND, SOUND)
    bench.collect_digests(2_048, SOUND, SOUND, SOUND)
    bench.collect_digests(1_024, OTHER, first=3)
    assert summaries(bench.check.findings(), "alarms") == []


def test_failure_to_write_the_fault_marker_is_logged(bench: Bench) -> None:
    """The node is still faulty until its next start."""
    bench.full = True
    bench.collect_digests(1_024, OTHER, SOUND, SOUND)
    assert bench.told == [bench.check.faulty]
    assert bench.logger.said("could not write the marker file")


def test_stored_digest_reports_are_bounded(bench: Bench) -> None:
    """A node remembers as many indexes as the machine keeps digests of."""
    for number in range(1, 200):
        bench.collect_digests(1_024 * number, SOUND)
    assert len(bench.check._reports) == 64


def test_digest_check_encoding_is_stable(bench: Bench) -> None:
    """The command's bytes are part of the format."""
    assert msgpack.unpackb(commands.check("node1", 1, SOUND)) == [10, None, "node1", 1, [1, 2]]


def test_idle_members_compare_digests_without_a_write(virtual: Virtual, bench: Bench) -> None:
    """The alarm ends when the member agrees, also while another is away. Members that agree are left alone."""
    said: dict[str, tuple[int, int] | None] = {"node2": SOUND, "node3": OTHER}
    asked = []

    async def ask(member: str, *_where: object) -> tuple[int, int] | None:
        asked.append(member)
        return said[member]

    async def alarms() -> list[str]:
        await asyncio.sleep(5)
        return summaries(bench.check.findings(), "alarms")

    async def work() -> None:
        clock: Any = asyncio
        comparing = asyncio.ensure_future(bench.check.compare_newest(lambda: [*said], ask, clock))
        assert await alarms() == ["the data of node3 differs at index 7"]
        said["node3"] = SOUND
        assert (await alarms(), bench.check.agreed_index) == ([], 7)
        asked.clear()
        assert (await alarms(), asked) == ([], [])
        bench.collect_digests(1_024, SOUND, SOUND, OTHER)
        bench.machine.applied, said["node2"] = Position(1_030, 1), None
        assert (await alarms(), bench.said, bench.check.faulty) == ([], [], "")
        comparing.cancel()

    virtual(work())


@pytest.mark.parametrize("own", [SOUND, OTHER])
def test_observer_checks_its_digest_against_the_voter_majority(bench: Bench, own: tuple[int, int]) -> None:
    """The observer proposes no check, and one voter of three is not enough."""
    bench.members = ["node2", "node3", "node4"]
    bench.machine.taken[1_024] = own
    bench.collect_digests(1_024, SOUND, first=2)
    assert not bench.check.faulty
    bench.collect_digests(1_024, SOUND, first=3)
    assert (bool(bench.check.faulty), bench.said, [*bench.check.findings()]) == (own == OTHER, [], [])
