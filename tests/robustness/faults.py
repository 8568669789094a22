"""Injects faults one after another, and measures how long writes were unavailable.

    run = Run(cluster, workload, seed=1)
    run.do("kill the leader")
    print(run.report())

After each fault, every node must serve again and writes must continue.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from itertools import combinations, product
from typing import Final

from raftkv_core._util.files import sync
from raftkv_testing.deployment import Deployment, ProcessKind, wait_for
from raftkv_testing.namespaces import Host, Network
from tests.robustness.cluster import PATIENCE_S, Cluster, output_tail
from tests.robustness.failure_findings import forbidding_new_warnings
from tests.robustness.gray import GRAY
from tests.robustness.hangs import ENGINE_HANGS, HANGS
from tests.robustness.heavy import HEAVY
from tests.robustness.overload import Period
from tests.robustness.workload import Workload
from tools.testing.gray_faults import firewall

__all__ = [
    "COMPACTIONS",
    "DISK",
    "ENGINES",
    "MEMBERS",
    "NETWORK",
    "OBSERVERS",
    "PROCESSES",
    "REJECTS",
    "Run",
    "set_role",
]

NOTICED_S: Final = 10.0
"""A node checks its disk every second."""
BETWEEN: Final = 20
"""Number of acknowledged writes between two faults."""
QUEUE: Final = ("burst", "1600", "latency", "400ms")
"""The queue of a slow link: a burst of one packet, and the longest wait before a packet is dropped."""
CLOCKS_APART_S: Final = 30 * 86400
COMPACTIONS_MIN: Final = 5


@dataclass
class Run:
    """The faults of one cluster under one workload."""

    cluster: Cluster
    workload: Workload
    seed: int = 1
    stretch_s: float = 3.0
    """Longest duration of a fault."""
    overlap: float = 0.0
    """Probability that a node process is killed during a fault."""
    faults: Counter[str] = field(default_factory=Counter)
    pauses_s: dict[str, list[float]] = field(default_factory=dict)
    """Periods without an acknowledged write, by cause."""
    recoveries_s: list[float] = field(default_factory=list)
    """Time until every node served again, after each fault and restart."""
    replaced: Counter[tuple[int, ProcessKind]] = field(default_factory=Counter)
    """Hung processes that were replaced, by their supervisor's pid and their kind."""
    unexplained: Counter[str] = field(default_factory=Counter)
    """Leader changes that the fault of the time does not explain, by that fault."""
    periods: list[Period] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.choice = random.Random(self.seed)

    def do(self, name: str) -> None:
        """Inject one fault and wait for the recovery."""
        began, terms = time.monotonic(), self.cluster.terms_led()
        try:
            with forbidding_new_warnings(self.cluster, name) if name in ROUTINE else nullcontext():
                self.happen(name)
                self.recover()
            if name in KEEP_THE_LEADER:
                self.note_leader_changes(name, terms, explained=0)
        finally:
            self.periods.append(Period(name, began, time.monotonic()))

    def note_leader_changes(self, name: str, terms_before: set[int], *, explained: int) -> None:
        self.unexplained += Counter({name: max(0, len(self.cluster.terms_led() - terms_before) - explained)})

    def recover(self) -> None:
        """Return when every node serves and writes go on."""
        began = time.monotonic()
        try:
            self.cluster.wait_whole()
        finally:
            self.recoveries_s.append(time.monotonic() - began)
        self.workload.wait_for(BETWEEN)

    def happen(self, name: str) -> None:
        """Inject one fault, without waiting for the recovery."""
        self.workload.wait_for(BETWEEN)
        self.faults[name] += 1
        FAULTS[name](self)

    def one(self) -> Deployment:
        return self.choice.choice(list(self.cluster.nodes.values()))

    def a_while(self, least_s: float = 0.1) -> None:
        """Let a fault last for a random time: often short, sometimes long."""
        left = least_s + (self.stretch_s - least_s) * self.choice.random() ** 2
        if self.choice.random() < self.overlap:
            time.sleep(left / 2)
            left /= 2
            node = self.one()
            if node.process is not None:
                self.faults["kill in between"] += 1
                with suppress(ProcessLookupError, FileNotFoundError):  # it is down already, or has no process yet
                    node.kill("node")
        time.sleep(left)

    @contextmanager
    def failover(self, name: str) -> Iterator[None]:
        """Measure the time from the end of the block until a new write is acknowledged."""
        yield
        pause_s = self.cluster.until_a_write()
        self.pauses_s.setdefault(name, []).append(pause_s)

    @property
    def network(self) -> Network:
        assert self.cluster.network is not None, "this fault needs a cluster with a network of its own"
        return self.cluster.network


# ---------------------------------------------------------------- processes


def kill_a_follower(run: Run) -> None:
    """Kill a follower's node process. Its supervisor restarts it."""
    with run.failover("a follower is killed"):
        run.choice.choice(run.cluster.followers()).kill("node")


def kill_the_leader(run: Run) -> None:
    leader = run.cluster.leader()
    with run.failover("the leader is killed"):
        leader.kill("node")


def crash_a_machine(run: Run) -> None:
    """Kill every process of one node, and leave it down for a while."""
    node = run.one()
    with run.failover("a machine crashes"):
        node.kill_all()
    run.a_while()
    node.start(wait=False)


def kill_all(run: Run) -> None:
    """Kill every process of every node at once."""
    run.cluster.each(Deployment.kill_all)
    with run.failover("all start again"):
        for node in run.cluster.nodes.values():
            node.start(wait=False)


def pause_the_leader(run: Run) -> None:
    """Pause the leader's node process, which cannot tell afterwards that it was paused."""
    _pause(run, run.cluster.leader(), "node")


def pause_a_machine(run: Run) -> None:
    """Pause every process of one node."""
    _pause(run, run.one(), None)


def _pause(run: Run, node: Deployment, who: ProcessKind | None) -> None:
    pids = node.pids(who)
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        run.a_while()
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def restart_one_by_one(run: Run) -> None:
    """Do a rolling restart. SIGTERM makes a leader hand over; the cluster recovers before the next node stops."""
    with run.workload.orderly():
        _restart_one_by_one(run)


def _restart_one_by_one(run: Run) -> None:
    for node in run.cluster.nodes.values():
        began = time.monotonic_ns()
        led = node is run.cluster.leader()
        if node.stop():  # a stalled disk, which must not lose data
            run.faults["a stop that had to be cut short"] += 1
            run.notes.append(output_tail(node))
        node.start(wait=False)
        run.recover()
        pause = run.workload.history.longest_pause_s(began, time.monotonic_ns())
        run.pauses_s.setdefault(f"{'the leader' if led else 'a follower'} is restarted", []).append(pause)


# ---------------------------------------------------------------- compactions


def compact_at_the_newest_revision(run: Run) -> None:
    workload = run.workload
    workload.wait_for_watchers()
    wanted = workload.compactions["at the newest revision"] + COMPACTIONS_MIN
    with workload.compacting_newest():
        wait_for(lambda: workload.compactions["at the newest revision"] >= wanted, "compactions")
    workload.wait_for_watchers()


def restart_under_compactions(run: Run) -> None:
    """Do a rolling restart, while the history is compacted at the newest revision."""
    with run.workload.orderly(), run.workload.compacting_newest():
        _restart_one_by_one(run)


# ---------------------------------------------------------------- front ends


def kill_a_worker(run: Run) -> None:
    """Kill one of the processes that answer clients."""
    _kill_front_end(run, "worker")


def kill_a_master(run: Run) -> None:
    """Kill a front end's master. Its workers end with it, and the supervisor starts new ones."""
    _kill_front_end(run, "master")


def _kill_front_end(run: Run, who: ProcessKind) -> None:
    """Wait for such a process and kill it. There may be none yet, as an orphaned worker still reports ready."""
    node = run.one()
    pid = run.choice.choice(wait_for(lambda: node.pids(who), f"a {who}", PATIENCE_S))
    with suppress(ProcessLookupError):  # an orphaned worker has exited
        os.kill(pid, signal.SIGKILL)


# ---------------------------------------------------------------- engines with a process of their own


def kill_an_engine(run: Run) -> None:
    """Kill only the leader's engine. Its node starts a new one."""
    leader = run.cluster.leader()
    with run.failover("the leader's engine is killed"):
        leader.kill("engine")


def pause_an_engine(run: Run) -> None:
    """Pause the leader's engine, which cannot tell afterwards that it was paused."""
    _pause(run, run.cluster.leader(), "engine")


def kill_node_and_engine(run: Run) -> None:
    """Kill the leader's node and engine at once. The supervisor restarts them."""
    leader = run.cluster.leader()
    with run.failover("the leader and its engine are killed"):
        os.kill(leader.pids("engine")[0], signal.SIGKILL)
        leader.kill("node")


# ---------------------------------------------------------------- members


def transfer_leadership(run: Run) -> None:
    """Transfer leadership to a follower."""
    cluster = run.cluster
    target = run.choice.choice(
        [each for each in cluster.followers() if cluster.machine(each) not in cluster.observers]
    )
    with run.failover("leadership is handed over"):
        wait_for(lambda: _manage(run.one(), "POST", f"/v1/leader?node_id={target.node_id}") == 204, "another leader")


def replace_a_member(run: Run) -> None:
    """A machine is lost with its disk: its node is removed, and another one is added on an empty disk."""
    node = run.one()
    machine = run.cluster.machine(node)
    with run.failover("a machine is lost for good"):
        node.kill_all()
    left = run.choice.choice([each for each in run.cluster.nodes.values() if each is not node])
    # A repeated request gets 400, because the node is no longer a member.
    path = f"/v1/members?node_id={node.node_id}&force=true"  # others may be away for the moment
    wait_for(lambda: _manage(left, "DELETE", path) in (204, 400), "its removal")
    shutil.rmtree(node.data)
    newcomer = run.cluster.renew(machine)
    newcomer.start(wait=False)
    path = f"/v1/members?node_id={newcomer.node_id}&address={newcomer.raft}"
    path += "&role=observer" * (machine in run.cluster.observers)
    wait_for(lambda: _manage(left, "POST", path) == 204, "a new member", PATIENCE_S)


def miss_a_change_of_members(run: Run) -> None:
    """A voter is down while another is replaced, and the leader fails before it returns. Of three voters, it must
    then elect one that it has never heard of, which release 0.1.6 does not."""
    cluster = run.cluster
    leader = cluster.leader()
    voters = [cluster.nodes[machine] for machine in cluster.others(leader) if machine not in cluster.observers]
    away = run.choice.choice([each for each in voters if each in cluster.of_this_release()])
    old = run.choice.choice([each for each in voters if each is not away])
    away.kill_all()
    newcomer = cluster.renew(cluster.machine(old))
    try:
        newcomer.start(wait=False)
        path = f"/v1/members?node_id={newcomer.node_id}&address={newcomer.raft}&replaces={old.node_id}"
        wait_for(lambda: _manage(leader, "POST", path) == 204, "a new member", PATIENCE_S)
    finally:
        old.kill_all()
    shutil.rmtree(old.data)
    leader.kill_all()
    with run.failover("a voter returns that has missed a change of members"):
        away.start(wait=False)
    leader.start(wait=False)


def set_role(run: Run, machine: str, role: str) -> None:
    path = f"/v1/members?node_id={run.cluster.nodes[machine].node_id}&role={role}"
    wait_for(lambda: _manage(run.one(), "POST", path) == 204, f"a new {role}", PATIENCE_S)
    run.cluster.observers = (
        run.cluster.observers | {machine} if role == "observer" else run.cluster.observers - {machine}
    )


def swap_roles(run: Run) -> None:
    """An observer gets the vote of a voter, which is often the leader."""
    cluster = run.cluster
    voters = [cluster.machine(cluster.leader()), *sorted(cluster.nodes.keys() - cluster.observers)]
    set_role(run, run.choice.choice(sorted(cluster.observers)), "voter")
    with run.failover("a voter becomes an observer"):
        set_role(run, run.choice.choice(voters), "observer")


def cut_the_observers_off(run: Run) -> None:
    """They see only each other, while their clients go on. Without a network of its own, one is paused."""
    cluster = run.cluster
    if cluster.network is None:
        _pause(run, cluster.nodes[min(cluster.observers)], None)
        return
    with run.failover("the observers are cut off"):
        for observer, voter in product(cluster.observers, cluster.nodes.keys() - cluster.observers):
            run.network.part(observer, voter)
    run.a_while(1.0)
    run.network.heal()


def _manage(node: Deployment, method: str, path: str) -> int:
    """Send a management request and return its status; 0 if there is no answer."""
    with suppress(OSError):
        return node.request(method, path, port=node.management_port).status
    return 0


# ---------------------------------------------------------------- networks


def cut_the_leader_off(run: Run) -> None:
    """Cut the leader off from its peers in both directions. Its clients still reach it."""
    leader = run.cluster.leader()
    with run.failover("the leader is cut off"):
        for other in run.cluster.others(leader):
            run.network.part(run.cluster.machine(leader), other)
    run.a_while(1.0)
    run.network.heal()


def cut_a_follower_off(run: Run) -> None:
    follower = run.choice.choice(run.cluster.followers())
    for other in run.cluster.others(follower):
        run.network.part(run.cluster.machine(follower), other)
    run.a_while(1.0)
    run.network.heal()


def deafen_the_leader(run: Run) -> None:
    """Drop all packets from the peers to the leader."""
    leader = run.cluster.leader()
    for other in run.cluster.others(leader):
        run.network.cut(other, run.cluster.machine(leader))
    run.a_while(1.0)
    run.network.heal()


def mute_one(run: Run) -> None:
    """Drop all packets from one node to its peers."""
    node = run.one()
    for other in run.cluster.others(node):
        run.network.cut(run.cluster.machine(node), other)
    run.a_while(1.0)
    run.network.heal()


def bridge(run: Run) -> None:
    """Two nodes do not see each other; the third sees both."""
    one, other = run.choice.sample(list(run.cluster.nodes), 2)
    with run.failover("two of three do not see each other"):
        run.network.part(one, other)
    run.a_while(1.0)
    run.network.heal()


def reset_connections(run: Run) -> None:
    """The leader's firewall, or another, answers each packet of a peer with a reset, several times for a moment."""
    for node in (run.cluster.leader(), run.one(), run.one()):
        with _rejecting(run, run.cluster.machine(node), ""):
            time.sleep(run.choice.uniform(0.01, 0.3))


def reject_one_way(run: Run) -> None:
    """The connections from the leader to one follower are refused, or those back."""
    pair = run.cluster.leader(), run.choice.choice(run.cluster.followers())
    caller, called = map(run.cluster.machine, run.choice.sample(pair, 2))
    with _rejecting(run, called, f"ip saddr {run.network.hosts[caller].address} tcp dport < 32768"):
        run.a_while(1.0)


def _rejecting(run: Run, machine: str, which: str) -> AbstractContextManager[None]:
    return firewall(run.network.hosts[machine], f"{which} meta l4proto tcp reject with tcp reset")


def lose_packets(run: Run) -> None:
    run.network.lose(run.choice.choice([2, 10, 25]))
    run.a_while(1.0)
    run.network.heal()


def delay_packets(run: Run) -> None:
    """Delay packets by limiting the bandwidth, because the kernel may lack netem."""
    hosts = run.network.hosts.values()
    for host in hosts:
        _shape(host, "add", "tbf", "rate", run.choice.choice(["200kbit", "1mbit"]), *QUEUE)
    run.a_while(1.0)
    for host in hosts:
        _shape(host, "delete")


def _shape(host: Host, *what: str) -> None:
    """Change the traffic shaping of the host's outgoing packets."""
    command = [*host.enter, "tc", "qdisc", what[0], "dev", "eth0", "root", *what[1:]]
    subprocess.run(command, check=True)


def change_a_clock(run: Run) -> None:
    """Crash a machine and restart it with its uptime clocks shifted.

    Nodes rely only on these clocks. The time of day is shared with the host, and appears only in log lines.
    """
    node = run.one()
    node.kill_all()
    run.cluster.set_clocks(node, run.choice.randrange(CLOCKS_APART_S))
    node.start(wait=False)


def cut_everything(run: Run) -> None:
    """Cut every link between the nodes."""
    for one, other in combinations(run.cluster.nodes, 2):
        run.network.part(one, other)
    run.a_while(1.0)
    with run.failover("nobody sees anybody, until it is over"):
        run.network.heal()


# ---------------------------------------------------------------- disks


def fill_a_disk(run: Run) -> None:
    """Fill one node's disk for a while. All nodes refuse growth meanwhile, unless that node's database has free space
    inside.
    """
    with run.workload.disk_is_full():
        _fill_a_disk(run)
        run.workload.wait_for(BETWEEN)  # by then the leader has stopped compacting


def _fill_a_disk(run: Run) -> None:
    others = run.choice.choice(list(run.cluster.disks.values())).seen / "others"
    with others.open("wb") as file:
        size = 64 << 20
        end = 0
        while size >= 4096:
            try:
                os.posix_fallocate(file.fileno(), end, size)
                end += size
            except OSError:  # no room for that size
                size //= 2
    run.workload.watch_for_refusal(507, "no_space", NOTICED_S)
    run.a_while()
    with run.failover("a disk is full, until it is over"):
        others.unlink()
        sync(others.parent)  # else the file may be back after a power loss, and the disk full for ever


def cut_power(run: Run) -> None:
    """Cut the power of all machines at once, which loses unsynced data. They stay off."""
    for disk in run.cluster.disks.values():
        disk.lose_power()
    run.cluster.each(Deployment.kill_all)
    for disk in run.cluster.disks.values():
        disk.unmount()
        disk.mount()


def lose_power(run: Run) -> None:
    cut_power(run)
    with run.failover("all start again"):
        for node in run.cluster.nodes.values():
            node.start(wait=False)


PROCESSES: Final[dict[str, Callable[[Run], None]]] = {
    "kill a follower": kill_a_follower,
    "kill the leader": kill_the_leader,
    "crash a machine": crash_a_machine,
    "kill all": kill_all,
    "pause the leader": pause_the_leader,
    "pause a machine": pause_a_machine,
    "restart one by one": restart_one_by_one,
    "kill a worker": kill_a_worker,
    "kill a master": kill_a_master,
}
ENGINES: Final[dict[str, Callable[[Run], None]]] = {
    "kill an engine": kill_an_engine,
    "pause an engine": pause_an_engine,
    "kill node and engine": kill_node_and_engine,
}
"""Faults for engines that run in their own process."""
MEMBERS: Final[dict[str, Callable[[Run], None]]] = {
    "transfer leadership": transfer_leadership,
    "replace a member": replace_a_member,
    "miss a change of members": miss_a_change_of_members,
}
OBSERVERS: Final[dict[str, Callable[[Run], None]]] = {
    "swap roles": swap_roles,
    "cut the observers off": cut_the_observers_off,
}
NETWORK: Final[dict[str, Callable[[Run], None]]] = {
    "cut the leader off": cut_the_leader_off,
    "cut a follower off": cut_a_follower_off,
    "deafen the leader": deafen_the_leader,
    "mute one": mute_one,
    "bridge": bridge,
    "lose packets": lose_packets,
    "delay packets": delay_packets,
    "change a clock": change_a_clock,
    "cut everything": cut_everything,
}
REJECTS: Final[dict[str, Callable[[Run], None]]] = {
    "reset connections": reset_connections,
    "reject one way": reject_one_way,
}
DISK: Final[dict[str, Callable[[Run], None]]] = {"fill a disk": fill_a_disk, "lose power": lose_power}
COMPACTIONS: Final[dict[str, Callable[[Run], None]]] = {
    "compact at the newest revision": compact_at_the_newest_revision,
    "restart under compactions": restart_under_compactions,
}
ROUTINE: Final = {
    "kill a follower",
    "kill the leader",
    "crash a machine",
    "kill all",
    "restart one by one",
    "restart under compactions",
    "transfer leadership",
}
"""Failovers, starts, rolling restarts and transfers, which must raise no warning of failing requests."""
KEEP_THE_LEADER: Final = {
    *HEAVY,
    "kill a follower",
    "kill a worker",
    "kill a master",
    "compact at the newest revision",
}
FAULTS: Final = (
    PROCESSES | ENGINES | MEMBERS | OBSERVERS | NETWORK | REJECTS | DISK | COMPACTIONS | HEAVY | HANGS | ENGINE_HANGS
) | GRAY
