"""The steps and safety checks of a rolling deployment, shared by hosts and pods."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import IO, Any, Final, TypeVar

import typer

from raftkv_client.cli.printing import printable
from raftkv_core.errors import ConfigError, RaftkvError
from raftkv_server.cli.terminal import confirm_by_name

__all__ = ["CommandFailed", "Interrupted", "Node", "Rollout", "on_all", "run", "say", "wait_until"]

PATIENCE_S: Final = 90.0
"""How long a node may make no progress."""
POLL_INTERVAL_S: Final = 1.0
_FAILURES: Final = ("service_failed", "crashes")
"""Health checks whose findings mean that a node is broken even though it reports ready."""

T = TypeVar("T")
R = TypeVar("R")


class CommandFailed(RaftkvError):
    """ssh or kubectl, or the command that it ran, has failed. The message is its output."""


class Interrupted(KeyboardInterrupt):
    """Ctrl-C during a rollout. The message has the state of each node."""


def run(command: Sequence[str], stdin: bytes | IO[bytes] = b"", timeout_s: float | None = None) -> bytes:
    """Return a command's output. Raises CommandFailed or subprocess.TimeoutExpired."""
    source: dict[str, Any] = {"input" if isinstance(stdin, bytes) else "stdin": stdin}
    done = subprocess.run(command, capture_output=True, check=False, timeout=timeout_s, **source)  # noqa: S603 - ssh or kubectl
    if done.returncode:
        raise CommandFailed(done.stderr.decode(errors="replace").strip() or f"{command[0]} failed")
    return bytes(done.stdout)


def say(text: object, indent: str = "") -> None:
    for line in str(text).splitlines():
        typer.echo(indent + printable(line))


def on_all(action: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor(9) as pool:
        return list(pool.map(action, items))


class Node(ABC):
    """A node to deploy to, on a host or in a pod. Methods raise CommandFailed."""

    def __init__(self, node_id: str, place: str, address: str) -> None:
        self.id = node_id
        self.place = place
        self.address = address
        self.changes: list[str] = []
        """What a deployment would change; empty if nothing."""
        self.obstacle = ""
        """Why the node must be skipped, with the remedy; empty if it can be deployed to."""
        self.needs_start = True
        """False if the changes take effect without a restart."""
        self.running = ""
        """The id of the node now running on this host or pod: this node's, a predecessor's, or ""."""
        self.may_join = False
        """Whether the node was created by `raftkv init --add` and has never been a member."""
        self.observes: bool | None = None
        """Whether the node should be an observer (a permanent non-voter); None keeps its current role."""
        self.status: dict[str, Any] = {}

    def ask(self) -> dict[str, Any]:
        """Refresh and return `status`, which is empty unless a node with the expected id responds."""
        self.status = {}
        with suppress(CommandFailed):
            status = json.loads(self.read_status())
            if status["node_id"] == self.id:
                self.status = status
        return self.status

    def describe_trouble(self) -> str:
        return f"it is not ready ({'; '.join(self.status['reasons'])})" if self.status else "it does not answer"

    @abstractmethod
    def read_status(self) -> bytes:
        """Return the output of `raftkv status --json`."""

    @abstractmethod
    def raftkv(self, *words: str) -> bytes:
        """Run a `raftkv` command against this node as the cluster's admin, and return its output."""

    @abstractmethod
    def apply(self) -> None:
        """Apply the pending changes, restarting the node if needed."""

    @abstractmethod
    def give_up(self) -> None:
        """Print the log of a node that failed to become healthy, and roll back its changes if possible."""


class Rollout:
    """Plans and runs a rolling deployment, including membership changes.

    Query the nodes' status before creating it.
    """

    def __init__(self, name: str, nodes: Sequence[Node], former: Collection[str] = ()) -> None:
        """Prepare a rolling deployment to the `nodes` of the cluster `name`.

        `former` has the ids of the nodes that were removed or replaced.
        """
        self._name = name
        self._nodes = nodes
        self._former = former
        self._begun: set[str] = set()
        self.removed: dict[str, str] = {}
        """The address of each member that this run has removed. A node may list it a moment longer."""

    @property
    def members(self) -> dict[str, dict[str, Any]]:
        """The members by id, as last reported by the most up-to-date node; empty if no node responded."""
        return {each["node_id"]: each for each in self._best.status.get("members", ())}

    @property
    def admitted(self) -> list[str]:
        """The ids of the voters and observers, excluding learners."""
        return [node_id for node_id, member in self.members.items() if member["role"] != "learner"]

    @property
    def observers(self) -> list[str]:
        return [node_id for node_id, member in self.members.items() if member["role"] == "observer"]

    @property
    def voters(self) -> list[str]:
        return [node_id for node_id in self.admitted if node_id not in self.observers]

    @property
    def leaving(self) -> list[str]:
        """The ids of current members that the cluster folder marks as removed or replaced."""
        return [node_id for node_id in self.members if node_id in self._former and node_id not in self.removed]

    @property
    def _removable(self) -> list[str]:
        """The leaving members that can be removed now.

        A member stays while a new node with the same role, which may be its replacement, cannot be added.
        """
        held_up = [node for node in self._nodes if node.may_join and node.obstacle and node.id not in self.admitted]
        kinds = {bool(node.observes) for node in held_up}
        return [node_id for node_id in self.leaving if (node_id in self.observers) not in kinds]

    @property
    def changing(self) -> list[Node]:
        return [node for node in self._nodes if node.changes and not node.obstacle]

    @property
    def _joining(self) -> list[Node]:
        """The new nodes to add. Voters come first, so that they do not wait for an observer's snapshot transfer."""
        new = [node for node in self._nodes if node.may_join and not node.obstacle and node.id not in self.admitted]
        return sorted(new, key=lambda node: bool(node.observes))

    @property
    def _role_changes(self) -> list[tuple[str, str]]:
        """The pending `raftkv members` promotions and demotions. Promotions come first, and the leader last."""
        members = [node for node in self._nodes if node.id in self.admitted and node.observes is not None]
        due = [node for node in members if node.observes != (node.id in self.observers)]
        due.sort(key=lambda node: (node.observes, self.members[node.id]["role"] == "leader"))
        return [("demote" if node.observes else "promote", node.id) for node in due]

    @property
    def _best(self) -> Node:
        def rank(node: Node) -> tuple[bool, bool, int]:
            status = node.status
            return bool(status.get("ready")), status.get("role") == "leader", status.get("applied_index", -1)

        return max(self._nodes, key=rank)

    def confirm(self, *, dry_run: bool, yes: bool) -> bool:
        """Show the plan, and return whether to carry it out. Raises ConfigError if the operator declines."""
        unknown = sorted(self.members.keys() - {*self._former, *(node.id for node in self._nodes)})
        if unknown:
            say(f"{', '.join(unknown)}: in the cluster but not in the folder; left unchanged")

        for node in self._nodes:
            verb = "update"
            if node.needs_start:
                verb = "restart" if node.running else "start"
            say(f"{node.id} on {node.place}: {node.obstacle or (verb if node.changes else 'up to date')}")
            say("" if node.obstacle else "\n".join(node.changes), "  ")

        steps = [
            *(f"admit {node.id} as an observer" if node.observes else f"admit {node.id}" for node in self._joining),
            *map(" ".join, self._role_changes),
            *(f"remove {each}" for each in self._removable),
        ]
        kept = [each for each in self.leaving if each not in self._removable]
        say("\n".join([*steps, *(f"keep {each} until a new node takes its place" for each in kept)]))

        is_outage = self._causes_outage()
        if is_outage:
            say("OUTAGE: too few members are left to serve while a node restarts.")
        if dry_run or not (self.changing or steps):
            return False

        if is_outage or yes or not sys.stdin.isatty():
            confirm_by_name(self._name, yes=yes)
        elif not typer.confirm("Go ahead?", err=True):
            raise ConfigError("the deployment was not confirmed; nothing was changed")
        return True

    def _causes_outage(self) -> bool:
        """Return whether the plan restarts a voter of a cluster that has no voter to spare."""
        voting = {*self.voters, *(node.id for node in self._joining)} - {*self._removable}
        voting |= {node.id for node in self._nodes if node.observes is False and node.id in self.observers}
        voting -= {node.id for node in self._nodes if node.observes}
        if len(voting) >= 3:
            return False

        stopped = [node for node in self.changing if node.running and node.needs_start]
        return any(node.id in voting or node.running not in self.observers for node in stopped)

    def carry_out(self) -> None:
        """Apply the membership changes, and restart the changed nodes, the leader last.

        Raises RaftkvError at the first node that fails.
        """
        for node in self.changing:
            if not node.needs_start:
                self._apply(node)
            elif not node.running and node.ask().get("ready"):  # it has returned since the plan
                node.running = node.id

        # These nodes do not contribute to quorum now, and may need each other to become healthy.
        outside_quorum = [node for node in self.changing if not node.running or not self._is_member(node)]
        if not outside_quorum and all(node.status for node in self._nodes) and not self._await_leader():
            outside_quorum = self.changing  # all nodes run, but cannot connect with their current files

        for node in outside_quorum:
            self._apply(node)
        for node in outside_quorum:
            if not (node.may_join or node.id in self.observers):
                self._verify_started(node)

        for node in self._joining:
            self._admit(node)
        for words in self._role_changes:
            self._members(*words)
            self._await_leader()

        self._remove_leaving()

        # Restart the remaining nodes one at a time: those that are not ready first, and the leader last.
        while left := self.changing:
            on_all(Node.ask, self._nodes)
            node = min(left, key=lambda each: (bool(each.status.get("ready")), each.status.get("role") == "leader"))
            earlier_findings = {each["check"] for each in node.status.get("findings", ())}
            is_cut_off = node.id in self.observers and not node.status.get("ready")
            self._await_majority(node)
            self._apply(node)
            if not is_cut_off:
                self._verify_started(node, [check for check in _FAILURES if check not in earlier_findings])

    def _describe_interruption(self) -> str:
        """Describe the state in which an interruption leaves each node."""
        lines = ["Interrupted. Run the same command again to finish."]
        for node in self._nodes:
            if node.id not in self._begun:
                state = "not changed" if node.changes or node.obstacle else "up to date"
            elif node.changes:
                state = "its update was in progress; once started, it continues on the host"
            else:
                state = "updated"
            lines.append(f"  {node.id} on {node.place}: {state}")

        lines += [f"  {node.id} may not be a member yet" for node in self._joining]
        return "\n".join([*lines, *(f"  {node_id} may still be a member" for node_id in self.leaving)])

    @contextmanager
    def reporting_interruption(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            raise Interrupted(self._describe_interruption()) from None

    def finish(self) -> None:
        """Raise RaftkvError unless all nodes are up to date and ready. Unavailable observers are only reported."""
        observers = [node for node in self._nodes if node.id in self.observers]
        others = [node for node in self._nodes if node not in observers]
        left = [f"{node.id}: {node.obstacle}" for node in others if node.obstacle]
        if left:
            raise RaftkvError(f"the deployment is incomplete; not deployed to {'. '.join(left)}")

        for node in others:
            if not (node.status.get("ready") or self._await_ready(node)):
                raise RaftkvError(f"{node.id} is deployed, but {node.describe_trouble()}; see `raftkv doctor`")

        for node in observers:
            if node.obstacle:
                say(f"the observer {node.id} keeps its files and secrets until a later deployment: {node.obstacle}")
            elif not (node.status.get("ready") or (node.id in self._begun and self._await_ready(node))):
                say(f"the observer {node.id} is deployed, but {node.describe_trouble()}")

        behind = ", ".join(node.id for node in observers if node.obstacle)
        say(f"{self._name} is up to date{f', except for {behind}' if behind else ''}")

    def _admit(self, node: Node) -> None:
        """Add a new node to the cluster, in place of a leaving member if there is one."""
        if not self._await_leader():
            raise RaftkvError(f"{node.id} cannot be added, as the cluster has no leader; see `raftkv doctor`")
        if node.id in self.admitted:  # the member list was unavailable until now
            return

        if node.changes:  # the member that it replaces still runs there
            self._await_majority(node, needs_rest=True)
            self._apply(node)

        wait_until(lambda: [node.ask()], lambda: bool(node.status))

        # Prefer to replace the leaving member at the same address, and then one with the same role.
        replaceable = [each for each in self.leaving if self.members[each]["address"] == node.address]
        replaceable += [each for each in self.leaving if (each in self.observers) == bool(node.observes)]
        if replaceable:
            self._remove_member("replace", replaceable[0], node.id, node.address)
        elif node.observes:
            self._members("add", "--observer", node.id, node.address)
        else:
            self._members("add", node.id, node.address)

        self._await_leader()
        self._verify_started(node)

    def _remove_leaving(self) -> None:
        for node_id in self._removable:
            self._remove_member("remove", node_id)
            self._await_leader()

    def _remove_member(self, command: str, node_id: str, *successor: str) -> None:
        address = self.members[node_id]["address"]
        self._members(command, node_id, *successor)
        self.removed[node_id] = address

    def _is_member(self, node: Node) -> bool:
        """Return whether the process on this node's host may be a member.

        Without a member list, the process is assumed to be a member, unless it runs an earlier node that `node`
        replaces.
        """
        return node.running in self.admitted or (not self.admitted and node.running == node.id)

    def _members(self, *words: str) -> None:
        say(self._best.raftkv("members", *words).decode())

    def _apply(self, node: Node) -> None:
        say(f"{node.id}: {'starting' if node.needs_start else 'updating'}")
        self._begun.add(node.id)
        try:
            node.apply()
        except CommandFailed as error:
            say(error, "  ")
            raise RaftkvError(f"{node.id} failed, so the deployment stops; remove the cause, and repeat it") from None
        node.changes = []

    def _await_majority(self, node: Node, *, needs_rest: bool = False) -> None:
        """Before stopping `node`, wait until the other voters form a healthy quorum. Raises RaftkvError if not.

        With one or two members, the plan has already warned of an outage, so it is enough that all others are ready,
        unless `needs_rest` demands a majority all the same.
        """
        if node.running in self.observers:
            return
        voters = self.voters
        others = [each for each in self._nodes if each.id in voters and each is not node]
        needed = len(voters) // 2 + 1 if needs_rest or len(voters) > 2 else len(voters) - 1

        def is_healthy() -> bool:
            return bool(voters) and sum(bool(each.status.get("ready")) for each in others) >= needed

        is_possible = sum(bool(each.status) or not each.obstacle for each in others) >= needed
        if not (is_possible and wait_until(lambda: on_all(Node.ask, others), is_healthy)):
            reasons = [
                f"; {each.id}: {each.obstacle or each.describe_trouble()}"
                for each in others
                if not each.status.get("ready")
            ]
            reasons += [f"; {each} does not count, as it is leaving" for each in self.leaving if each in voters]
            raise RaftkvError(
                f"{node.running} was not stopped, as the other members are not a healthy majority{''.join(reasons)}"
            )

    def _await_leader(self) -> bool:
        return wait_until(
            lambda: on_all(Node.ask, self._nodes), lambda: any(n.status.get("leader") for n in self._nodes)
        )

    def _await_ready(self, node: Node) -> bool:
        return wait_until(lambda: [node.ask()], lambda: bool(node.status.get("ready")))

    def _verify_started(self, node: Node, failures: Sequence[str] = ()) -> None:
        """Wait until a started node is ready.

        Raises RaftkvError if it stays unready, or reports one of `failures`.
        """
        if self._await_ready(node):
            trouble = "; ".join(
                each["summary"] for each in node.status.get("findings", ()) if each["check"] in failures
            )
        else:
            trouble = node.describe_trouble()

        if trouble:
            if node.running == node.id or not node.status:  # a repaired node may only lack its peers
                node.give_up()
            raise RaftkvError(f"{node.id} failed, so the deployment stops: {trouble}")
        say(f"{node.id}: ready")


def wait_until(ask: Callable[[], list[dict[str, Any]]], is_done: Callable[[], bool]) -> bool:
    """Poll the nodes with `ask` until `is_done`.

    Return False if the unready nodes make no progress for `PATIENCE_S`.
    """
    seen: set[str] = set()
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        waiting = [status for status in ask() if status and not status["ready"]]
        if is_done():
            return True

        # A new applied index or more copied bytes count as progress, which restarts the timeout.
        states = {
            repr((each["applied_index"], [copy["done_bytes"] for copy in each.get("copies", ())])) for each in waiting
        }
        if states - seen:
            seen = seen | states
            deadline = time.monotonic() + PATIENCE_S
        time.sleep(POLL_INTERVAL_S)

    return False
