"""Forms a cluster of real nodes by a plan of `formation_plans.py`, while nodes fail and the network is cut.

Once the faults have stopped, three things must hold:

1. Every running node is a ready member of one cluster, in its planned role. A node may instead name a remedy. The
   scenario then applies that remedy, which must work.
2. The operator can remove every node that is gone for good, and can make the planned change.
3. Every node has every acknowledged write.
"""

from __future__ import annotations

import itertools
import random
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from raftkv_testing.deployment import wait_for
from raftkv_testing.namespaces import Network
from tests.robustness.formation_nodes import FormingNode, Site
from tests.robustness.formation_plans import ALL_NODES, PERMANENT_EFFECTS, Effect, NodePlan, Plan, Victim
from tests.support.commands import raftkv
from tests.support.options import set_options

__all__ = ["run_formation"]

PATIENCE_S = 150.0
"""Enough for a slow machine, but far below the ten minutes for which a member may hold a join request."""
SPARE_MACHINE = "spare"
VOTING_ROLES = ("leader", "follower")
ADVISES_REPLACING = re.compile(r"raftkv members replace|new id|another id")
ADVISES_JOIN_ADDR = "set node.join_addr"
ResultT = TypeVar("ResultT")


def run_formation(plan: Plan, engine: str, folder: Path) -> list[str]:
    """Run a plan, and return what happened. Raises an AssertionError that describes the nodes if a check fails."""
    with Network([*(node.machine for node in plan.nodes), SPARE_MACHINE]) as network:
        formation = _Formation(plan, Site(folder, network, engine, has_tls=plan.has_tls))
        try:
            formation.run()
        except AssertionError as error:
            raise AssertionError(f"{error}\n{formation.describe()}") from error
        finally:
            formation.clean_up()
        return formation.events


class _Formation:
    def __init__(self, plan: Plan, site: Site) -> None:
        self.events: list[str] = []
        self._plan = plan
        self._site = site
        self._started_at = time.monotonic()
        self._acknowledged_keys: set[str] = set()
        self._all_nodes: list[FormingNode] = []
        self._nodes = {each.machine: self._make_planned_node(each) for each in plan.nodes}
        """The node on each machine, without the nodes that are gone for good."""
        self._lost_member_ids: dict[str, str] = {}
        """For each machine whose node lost its data, the id that this node had."""

    def run(self) -> None:
        plan = self._plan
        if plan.mode == "auto_join":
            founder = self._nodes["node1"]
            raftkv("begin", "--config", founder.config, "--yes", enter=founder.enter, check=True)

        with self._writing():
            self._start_nodes([node for node in plan.nodes if not node.is_late])
            late_nodes = [node for node in plan.nodes if node.is_late]
            if late_nodes:
                self._fill_store()
                self._start_nodes(late_nodes)
            self._remove_lost_members()
            self._make_planned_change()
        self._check_acknowledged_writes()

    def clean_up(self) -> None:
        for node in self._all_nodes:
            node.clean_up()

    def describe(self) -> str:
        members = [(each["node_id"], each["role"], each["reachable"]) for each in self._members()]
        complaints = [f"{node.folder}: {node.complaint()}" for node in self._nodes.values()]
        return "\n".join([str(self._plan), *self.events, f"the leader's members: {members}", *complaints])

    def _record(self, event: str) -> None:
        self.events.append(f"{time.monotonic() - self._started_at:5.1f} s: {event}")

    # ---------------------------------------------------------------- nodes

    def _make_planned_node(self, planned: NodePlan) -> FormingNode:
        node = self._make_node(planned.machine, planned.join_addr, is_observer=planned.is_observer)
        if planned.join_addr:
            return node

        set_options(node, {"node.bootstrap": planned.machine == "node1"})
        if self._plan.mode == "members":
            founders = [each.machine for each in self._plan.nodes if not each.join_addr]
            port = node.raft.rpartition(":")[2]
            set_options(node, {f"cluster.members.{each}": f"{self._site.host_of(each)}:{port}" for each in founders})
        return node

    def _make_node(self, machine: str, join_addr: tuple[str, ...], *, is_observer: bool = False) -> FormingNode:
        """Configure an empty node, with an id that no earlier node had."""
        is_reused = any(node.machine == machine for node in self._all_nodes)
        node = FormingNode(self._site, machine, f"{machine}-{len(self._all_nodes)}" if is_reused else machine)
        node.is_observer = is_observer
        if join_addr:
            node.set_join_addr(join_addr)
        if self._plan.mode == "auto_join":
            set_options(node, {"node.id": None, "node.auto_join": True})
        self._all_nodes.append(node)
        return node

    def _start_new_node(self, machine: str, *, is_observer: bool = False) -> FormingNode:
        """Start an empty node that asks the nodes of all machines to let it join."""
        node = self._make_node(machine, tuple(self._nodes), is_observer=is_observer)
        self._nodes[machine] = node
        node.start(wait=False)
        return node

    def _start_nodes(self, planned_nodes: list[NodePlan]) -> None:
        """Start nodes after their delays, cause the incident if its joiner is among them, and wait for the result."""

        def start(planned: NodePlan) -> None:
            time.sleep(planned.delay_s)
            self._nodes[planned.machine].start(wait=False)

        with ThreadPoolExecutor(len(planned_nodes)) as threads:
            starts = [threads.submit(start, planned) for planned in planned_nodes]
            has_incident = any(planned.machine == self._plan.incident.joiner for planned in planned_nodes)
            if has_incident:
                self._wait_for_phase()
                self._cause_incident()
            for each in starts:
                each.result()
        self._settle()

    def _running_nodes(self) -> list[FormingNode]:
        return [node for node in list(self._nodes.values()) if node.is_running]

    def _find_leader(self) -> tuple[FormingNode | None, dict[str, Any]]:
        """Return the leader and its status, if a running node leads."""
        statuses = [(node, node.try_status()) for node in self._running_nodes()]
        leaders = [(node, status) for node, status in statuses if status.get("role") == "leader"]
        cluster_ids = {status["cluster_id"] for _, status in leaders} - {""}
        assert len(cluster_ids) <= 1, "two clusters have formed"
        return max(leaders, key=lambda leader: leader[1]["term"], default=(None, {}))

    def _wait_for_leader(self) -> FormingNode:
        return _wait_for(lambda: self._find_leader()[0], "a leader")

    def _members(self) -> list[dict[str, Any]]:
        """Return the members as the leader sees them; none while there is no leader."""
        return self._find_leader()[1].get("members", [])

    # ---------------------------------------------------------------- writes

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Write to random nodes in the background, and record the keys of the acknowledged writes."""
        is_over = threading.Event()

        def write() -> None:
            dice = random.Random(0)
            for key in (f"written/{number}" for number in itertools.count()):
                if is_over.wait(0.3):
                    return
                nodes = self._running_nodes()
                if nodes and dice.choice(nodes).try_request("PUT", f"/v1/kv/{key}", b"1").status == 204:
                    self._acknowledged_keys.add(key)

        with ThreadPoolExecutor(1) as thread:
            writer = thread.submit(write)
            try:
                yield
            finally:
                is_over.set()
            writer.result()

    def _fill_store(self) -> None:
        """Write enough data that a copy of the store takes long enough for a fault to hit it."""
        leader = self._wait_for_leader()
        megabyte = random.Random(0).randbytes(10**6)
        for number in range(self._plan.store_megabytes):
            leader.put(f"fill/{number}", megabyte)

    def _check_acknowledged_writes(self) -> None:
        self._wait_for_leader().put("written/last", b"1")
        for node in self._nodes.values():
            listed = node.served("GET", "/v1/kv?prefix=written/&keys_only=true&limit=1000").body.decode()
            missing = [key for key in ("written/last", *self._acknowledged_keys) if f'"{key}"' not in listed]
            assert not missing, f"{node.node_id} lacks the acknowledged writes {missing}"

    # ---------------------------------------------------------------- faults

    def _wait_for_phase(self) -> None:
        incident = self._plan.incident
        joiner = self._nodes[incident.joiner]
        _wait_for(lambda: joiner.log.exists() and "requesting to join" in joiner.output(), "a join request", 0.02)
        if incident.phase == "asking":
            return

        def is_in_phase() -> bool:
            roles = [each["role"] for each in self._members() if each["address"] == joiner.raft]
            return bool(roles) and (incident.phase == "learner" or "learner" not in roles)

        _wait_for(is_in_phase, f"{joiner.node_id} as a {incident.phase}", 0.02)

    def _cause_incident(self) -> None:
        """Inject the incident's faults, and undo those that are temporary after its duration."""
        incident = self._plan.incident
        leader, status = self._find_leader()
        voter_count = sum(each["role"] in VOTING_ROLES for each in status.get("members", ()))
        effects: dict[FormingNode, Effect] = {}
        for fault in incident.faults:
            victim = self._choose_victim(fault.victim, leader)
            if victim is None or victim in effects:
                continue
            is_fatal = fault.effect in PERMANENT_EFFECTS and not self._can_spare(victim, voter_count)
            effects[victim] = "restart" if is_fatal else fault.effect

        recoveries = [self._inject(victim, effect) for victim, effect in effects.items()]
        time.sleep(incident.duration_s)
        for recover in recoveries:
            recover()
        self._record("the faults have stopped")

    def _choose_victim(self, victim: Victim, leader: FormingNode | None) -> FormingNode | None:
        joiner = self._nodes[self._plan.incident.joiner]
        if victim == "joiner":
            return joiner
        if victim == "leader":
            return leader
        return next((node for node in self._nodes_in_join_addr(joiner) if node.is_running), None)

    def _nodes_in_join_addr(self, node: FormingNode) -> list[FormingNode]:
        machines = self._nodes if ALL_NODES in node.join_addr else node.join_addr
        return [self._nodes[each] for each in machines if each in self._nodes and each != node.machine]

    def _can_spare(self, victim: FormingNode, voter_count: int) -> bool:
        """Return whether a majority is left without `victim`, even if it is a learner that is about to vote."""
        is_about_to_vote = victim.machine == self._plan.incident.joiner and self._plan.incident.phase == "learner"
        has_vote = any(each["address"] == victim.raft and each["role"] in VOTING_ROLES for each in self._members())
        return victim.is_observer or voter_count + (is_about_to_vote and not has_vote) >= 3

    def _inject(self, victim: FormingNode, effect: Effect) -> Callable[[], object]:
        """Inject one fault, and return the function that ends it."""
        network = self._site.network
        joiner = self._plan.incident.joiner
        self._record(f"{victim.node_id}: {effect}")
        if effect in ("isolate", "cut from joiner"):
            is_isolated = effect == "isolate" or victim.machine == joiner
            for other in set(network.hosts) - {victim.machine} if is_isolated else [joiner]:
                network.part(victim.machine, other)
            return network.heal

        victim.pause()
        if effect == "pause":
            return victim.resume
        if effect != "silent for good":
            victim.kill_all()
            victim.is_paused = False
        if effect == "restart":
            return lambda: victim.start(wait=False)

        self._lost_member_ids[victim.machine] = victim.node_id
        if effect == "new node":
            return lambda: self._start_new_node(victim.machine, is_observer=victim.is_observer)
        if effect == "empty disk":
            return lambda: self._restart_with_empty_disk(victim)
        del self._nodes[victim.machine]
        return lambda: None

    def _restart_with_empty_disk(self, node: FormingNode) -> None:
        node.lose_disk()
        is_sole_founder = self._plan.mode == "join_addr" and not node.join_addr
        if is_sole_founder:
            # The manual says to remove its `bootstrap` once others have joined.
            set_options(node, {"node.bootstrap": False})
            node.set_join_addr(self._nodes)
        node.start(wait=False)

    # ---------------------------------------------------------------- the checks

    def _settle(self) -> None:
        """Wait until every started node is a ready member, and apply the remedies that the others name."""

        def is_settled() -> bool:
            outsiders = self._find_outsiders()
            for node in outsiders:
                self._apply_remedy(node)
            return not outsiders

        _wait_for(is_settled, "every node as a ready member")
        self._record(f"settled with {' '.join(node.node_id for node in self._running_nodes())}")

    def _find_outsiders(self) -> list[FormingNode]:
        """Return the started nodes that are not ready members of the leader's cluster, in their planned role."""
        _leader, leader_status = self._find_leader()
        roles = {each["node_id"]: each["role"] for each in leader_status.get("members", ())}

        def is_ready_member(node: FormingNode) -> bool:
            status = node.try_status()
            planned_roles = ("observer",) if node.is_observer else VOTING_ROLES
            has_role = roles.get(status.get("node_id")) in planned_roles
            return has_role and status["cluster_id"] == leader_status["cluster_id"] and node.is_ready()

        return [node for node in self._nodes.values() if node.process is not None and not is_ready_member(node)]

    def _apply_remedy(self, node: FormingNode) -> None:
        """Do what a node outside the cluster advises, if its situation really needs an operator."""
        if not self._lost_member_ids:
            return
        complaint = node.complaint()
        has_lost_a_member = node.machine in self._lost_member_ids and self._plan.mode != "auto_join"
        if has_lost_a_member and ADVISES_REPLACING.search(complaint):
            self._record(f"{node.node_id} advises: {complaint[-300:]}")
            self._replace(node, self._lost_member_ids.pop(node.machine))
            return

        can_reach_a_member = any(each.machine not in self._lost_member_ids for each in self._nodes_in_join_addr(node))
        if not can_reach_a_member and ADVISES_JOIN_ADDR in complaint:
            self._record(f"{node.node_id} advises: {complaint[-300:]}")
            node.kill_all()
            node.set_join_addr(self._nodes)
            node.start(wait=False)

    # ---------------------------------------------------------------- the operator

    def _change_members(self, method: str, query: str) -> None:
        """Send a membership change to the leader, and repeat it for as long as the response says to retry."""

        def is_done() -> bool:
            leader = self._wait_for_leader()
            answer = leader.try_request(method, f"/v1/members?{query}", port=leader.management_port, timeout_s=60)
            if answer.status in (0, 503, 504):
                return False
            was_removed_already = method == "DELETE" and b"no_such_member" in answer.body
            assert answer.status == 204 or was_removed_already, answer
            return True

        _wait_for(is_done, f"{method} {query}")
        self._record(f"{method} {query}")

    def _replace(self, node: FormingNode, member_id: str) -> None:
        """Replace the member `member_id`, as `raftkv members replace` does. `node` now runs on its machine."""
        if node.node_id == member_id:
            node.kill_all()
            node = self._nodes[node.machine] = self._make_node(node.machine, (), is_observer=node.is_observer)
            node.start(wait=False)
        self._change_members("POST", f"node_id={node.node_id}&replaces={member_id}")

    def _remove_lost_members(self) -> None:
        """Remove the members of machines that are gone for good. No other node may be listed afterwards."""
        addresses = {node.raft for node in self._nodes.values()}
        for member in _wait_for(self._members, "the members"):
            if member["address"] not in addresses:
                self._change_members("DELETE", f"node_id={member['node_id']}")
        _wait_for(lambda: len(self._members()) == len(self._nodes), "one member for each machine")
        self._lost_member_ids.clear()

    def _make_planned_change(self) -> None:
        change = self._plan.change
        leader = self._wait_for_leader()
        followers = [node for node in self._nodes.values() if node is not leader and not node.is_observer]
        # A lost member cannot be replaced unless the others are a majority without it.
        followers_needed = 2 if change == "replace" else 1
        if change == "none" or len(followers) < followers_needed:
            return

        old = leader if change == "remove leader" else followers[0]
        old_id = old.status()["node_id"]
        self._record(f"{change}: {old_id}")
        if change == "replace":
            old.kill_all()
            self._lost_member_ids[old.machine] = old_id
            self._start_new_node(old.machine)
        else:
            if change == "remove during a join":
                self._start_new_node(SPARE_MACHINE).wait_for_output("requesting to join")
            self._change_members("DELETE", f"node_id={old_id}")
            old.kill_all()
            del self._nodes[old.machine]
            if change == "remove and add":
                self._start_new_node(old.machine)
        self._settle()
        self._remove_lost_members()


def _wait_for(condition: Callable[[], ResultT | None], what: str, interval_s: float = 0.25) -> ResultT:
    return wait_for(condition, what, PATIENCE_S, interval_s=interval_s)
