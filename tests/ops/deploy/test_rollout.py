"""The order and the guards of a deployment, on nodes in memory. tests/hosts has real ones."""

from __future__ import annotations

import json
from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest

from raftkv_core.errors import ConfigError, RaftkvError
from raftkv_ops.deploy import rollout
from raftkv_ops.deploy.rollout import CommandFailed, Node, Rollout


class Member(Node):
    """node1 leads while a majority runs. After a start, a node replays `entries`, one for each question."""

    def __init__(self, node_id: str, peers: list[Member], events: list[str], *, is_up: bool) -> None:
        super().__init__(node_id, node_id, node_id)
        self.peers, self.events, self.is_up, self.changes = peers, events, is_up, ["an option"]
        self.running_id, self.entries, self.applied, self.is_broken = node_id * is_up, 0, 1_000, False

    def read_status(self) -> bytes:
        if not self.is_up:
            raise CommandFailed("no node runs")
        has_leader = sum(each.is_up for each in self.peers) > len(self.peers) // 2
        self.applied += self.applied < self.entries
        status = {
            **{"node_id": self.id, "applied_index": self.applied, "reasons": ["waiting"]},
            **{"ready": has_leader and self.applied >= self.entries, "leader": "node1" if has_leader else None},
            "role": "leader" if has_leader and self.id == "node1" else "follower",
            "members": [{"node_id": each.id, "role": "follower"} for each in self.peers],
        }
        return json.dumps(status).encode()

    def raftkv(self, *words: str) -> bytes:
        raise AssertionError(f"the members must not change: {words}")

    def apply(self) -> None:
        self.events.append(self.id)
        self.is_up, self.applied = not self.is_broken, 0

    def show_log_and_roll_back(self) -> None:
        self.events.append(f"undo {self.id}")


@pytest.fixture(autouse=True)
def quick_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rollout, "time", SimpleNamespace(monotonic=count(0, 10).__next__, sleep=lambda _s: None))


def planned(states: str) -> tuple[Rollout, list[Member], list[str]]:
    """`states` has + for each node that runs, and - for a dead one."""
    nodes, events = [], []
    nodes += [Member(f"node{n}", nodes, events, is_up=state == "+") for n, state in enumerate(states, 1)]
    for node in nodes:
        node.refresh_status()
    return Rollout("c", nodes), nodes, events


@pytest.mark.parametrize(("states", "order"), [("+++", "231"), ("++-", "321"), ("-+-", "132"), ("---", "123")])
def test_rollout_updates_stopped_members_first_and_the_leader_last(states: str, order: str) -> None:
    """Also without a majority, and however long a node makes progress."""
    plan, nodes, events = planned(states)
    nodes[2].entries = 50
    plan.carry_out()
    plan.finish()
    assert events == [f"node{number}" for number in order]


@pytest.mark.parametrize("states", ["++-", "+--"])
def test_no_node_is_stopped_unless_the_other_members_are_healthy(states: str) -> None:
    """The error says what keeps the others down."""
    plan, nodes, events = planned(states)
    for node in nodes:
        node.obstacle = "" if node.is_up else "it was stopped"
    with pytest.raises(RaftkvError, match=r"not a healthy majority.*node3: it was stopped"):
        plan.carry_out()
    assert events == []


def test_failed_node_is_rolled_back_and_stops_the_rollout() -> None:
    """The others keep running."""
    plan, nodes, events = planned("+++")
    nodes[1].is_broken = True
    with pytest.raises(RaftkvError, match="node2 failed"):
        plan.carry_out()
    assert events == ["node2", "undo node2"]


@pytest.mark.parametrize("states", ["+", "++", "+++"])
def test_rollout_that_causes_downtime_requires_confirmation(states: str, capsys: pytest.CaptureFixture[str]) -> None:
    """With confirmation, a cluster of one or two nodes is restarted too."""
    plan, _nodes, events = planned(states)
    assert not plan.confirm(dry_run=True, yes=True)
    assert ("OUTAGE" in capsys.readouterr().out) == (len(states) < 3)
    with pytest.raises(ConfigError, match="Pass --yes"):
        plan.confirm(dry_run=False, yes=False)
    plan.carry_out()
    assert len(events) == len(states)


def test_node_that_recovered_since_the_plan_is_not_treated_as_down() -> None:
    """The question and the checks take minutes. By now the majority needs that node."""
    plan, nodes, events = planned("++-")
    nodes[1].is_up, nodes[2].is_up = False, True
    plan.carry_out()
    assert events == ["node2", "node3", "node1"]


def test_ctrl_c_reports_each_nodes_progress() -> None:
    """Here it comes during the change of the second node."""
    plan, nodes, _events = planned("+++")
    nodes[2].apply = mock.Mock(side_effect=KeyboardInterrupt)
    states = "node1: not changed\n.*node2: updated\n.*node3: its update was in progress"
    with pytest.raises(rollout.Interrupted, match=states), plan.reporting_interruption():
        plan.carry_out()


class Site(Member):
    """All share `roles`, which `raftkv members` changes."""

    roles: dict[str, str]

    def read_status(self) -> bytes:
        members = [{"node_id": node_id, "role": role, "address": node_id} for node_id, role in self.roles.items()]
        own = {"role": self.roles.get(self.id), "members": members, "ready": True, "leader": "node1"}
        return json.dumps(json.loads(super().read_status()) | own).encode()

    def raftkv(self, *words: str) -> bytes:
        self.events.append(" ".join(words[1:]))
        self.roles[words[2]] = "observer" if words[1] == "demote" else "follower"
        return b""


def two_sites() -> tuple[list[Site], list[str]]:
    """node1 leads, and node4 to node6 observe."""
    nodes, events = [], []
    nodes += [Site(f"node{n}", nodes, events, is_up=True) for n in range(1, 7)]
    roles = dict(zip((node.id for node in nodes), ["leader", *2 * ["follower"], *3 * ["observer"]], strict=True))
    for node in nodes:
        node.roles = roles
        node.refresh_status()
    return nodes, events


def test_rollout_promotes_observers_before_it_demotes_voters() -> None:
    """The leader loses its vote last, so that it hands over to the new site."""
    nodes, events = two_sites()
    for node in nodes:
        node.changes, node.observes = [], node.id < "node4"
    plan = Rollout("c", nodes)
    assert plan.confirm(dry_run=False, yes=True)
    plan.carry_out()
    assert events == [*(f"promote node{n}" for n in (4, 5, 6)), *(f"demote node{n}" for n in (2, 3, 1))]


def test_new_voters_are_admitted_before_new_observers(capsys: pytest.CaptureFixture[str]) -> None:
    """A distant observer's copy may take hours, or fail."""
    nodes, _events = two_sites()
    for node, observes in zip(nodes[4:], (True, False), strict=True):
        del node.roles[node.id]
        node.status, node.may_join, node.observes = {}, True, observes
    nodes[0].refresh_status()
    Rollout("c", nodes).confirm(dry_run=True, yes=True)
    assert "admit node6\nadmit node5 as an observer" in capsys.readouterr().out


def test_a_voter_is_not_removed_before_its_successor_can_join() -> None:
    """It does not count for the majority either, as the folder no longer asks it."""
    nodes, events = two_sites()
    del nodes[5].roles["node6"]
    nodes[5].is_up, nodes[5].may_join, nodes[5].obstacle = False, True, "it cannot be reached"
    for node in nodes:
        node.refresh_status()
    with pytest.raises(RaftkvError, match="not a healthy majority; node3 does not count, as it is leaving"):
        Rollout("c", [node for node in nodes if node.id != "node3"], ["node3"]).carry_out()
    assert events == []


def test_rollout_records_a_member_as_removed_even_if_nodes_still_list_it() -> None:
    """Its host must be told to stop it, also if no node answered when the plan was made."""
    nodes, events = two_sites()
    for node in nodes:
        node.status, node.changes = {}, []
    nodes[0].running_id, nodes[0].changes, nodes[0].is_up = "", ["it does not run"], False
    (plan := Rollout("c", nodes[:5], ["node6"])).carry_out()
    assert (events, plan.removed, plan.leaving) == (["node1", "remove node6"], {"node6": "node6"}, [])


def test_rollout_records_a_member_as_removed_even_if_interrupted_by_ctrl_c() -> None:
    """The next deployment would not find it among the members, so this one must stop it."""
    nodes, events = two_sites()
    for node in nodes:
        node.changes = []
    plan = Rollout("c", nodes[:5], ["node6"])

    def interrupt_after_the_removal() -> bool:
        if events:
            raise KeyboardInterrupt
        return True

    plan._await_leader = interrupt_after_the_removal
    with pytest.raises(KeyboardInterrupt):
        plan.carry_out()
    assert (events, plan.removed) == (["remove node6"], {"node6": "node6"})


def test_observers_neither_block_a_rollout_nor_count_towards_quorum(capsys: pytest.CaptureFixture[str]) -> None:
    """An unreachable observer is reported. With a voter down, no other voter is stopped."""
    nodes, events = two_sites()
    nodes[5].obstacle, nodes[5].is_up = "it cannot be reached", False
    (plan := Rollout("c", nodes)).carry_out()
    plan.finish()
    assert (len(events), events[-1]) == (5, "node1")
    assert "up to date, except for node6" in capsys.readouterr().out
    nodes, events = two_sites()
    nodes[2].obstacle, nodes[2].is_up = "it cannot be reached", False
    with pytest.raises(RaftkvError, match="not a healthy majority"):
        Rollout("c", nodes).carry_out()
    assert not {"node1", "node2"} & {*events}
