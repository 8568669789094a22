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

__all__ = ["CommandFailed", "Interrupted", "Node", "Rollout", "run", "run_in_parallel", "say", "wait_until"]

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


def run_in_parallel(action: Callable[[T], R], items: Iterable[T]) -> list[R]:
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
        self.running_id = ""
        """The id of the node now running on this host or pod: this node's, a predecessor's, or ""."""
        self.may_join = False
        """Whether the node was created by `raftkv init --add` and has never been a member."""
        self.observes: bool | None = None
        """Whether the node should be an observer (a permanent non-voter); None keeps its current role."""
        self.status: dict[str, Any] = {}

    def refresh_status(self) -> dict[str, Any]:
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
    def show_log_and_roll_back(self) -> None:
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
        self._ids_with_update_started: set[str] = set()
        self.removed: dict[str, str] = {}
        """The address of each member that this run has removed. A node may list it a moment longer."""

    @property
    def members(self) -> dict[str, dict[str, Any]]:
        """The members by id, as last reported by the most up-to-date node; empty if no node responded."""
        return {each["node_id"]: each for each in self._most_current_node.status.get("members", ())}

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
    def _nodes_to_add(self) -> list[Node]:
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
    def _most_current_node(self) -> Node:
        def rank(node: Node) -> tuple[bool, bool, int]:
            status = node.status
            return bool(status.get("ready")), status.get("role") == "leader", status.get("applied_index", -1)

        return max(self._nodes, key=rank)

    def confirm(self, *, dry_run: bool, yes: bool) -> bool:
        """Show the plan, and return whether there is something to carry out. Raises ConfigError if it is declined."""
        has_membership_steps = self._show_plan()
        is_outage = self._causes_outage()
        if is_outage:
            say("OUTAGE: too few members are left to serve while a node restarts.")
        if dry_run or not (self.changing or has_membership_steps):
            return False

        # An outage needs the cluster's name typed. `confirm_by_name` also handles --yes, and a missing terminal.
        if is_outage or yes or not sys.stdin.isatty():
            confirm_by_name(self._name, yes=yes)
        elif not typer.confirm("Go ahead?", err=True):
            raise ConfigError("the deployment was not confirmed; nothing was changed")
        return True

    def _show_plan(self) -> bool:
        """Print what will happen to each node and to the membership. Return whether the membership will change."""
        unknown = sorted(self.members.keys() - {*self._former, *(node.id for node in self._nodes)})
        if unknown:
            say(f"{', '.join(unknown)}: in the cluster but not in the folder; left unchanged")

        for node in self._nodes:
            say(f"{node.id} on {node.place}: {node.obstacle or _name_action(node)}")
            if not node.obstacle:
                say("\n".join(node.changes), "  ")

        steps = [
            f"admit {node.id} as an observer" if node.observes else f"admit {node.id}" for node in self._nodes_to_add
        ]
        steps += [f"{verb} {node_id}" for verb, node_id in self._role_changes]
        steps += [f"remove {node_id}" for node_id in self._removable]
        kept = [node_id for node_id in self.leaving if node_id not in self._removable]
        say("\n".join([*steps, *(f"keep {node_id} until a new node takes its place" for node_id in kept)]))
        return bool(steps)

    def _causes_outage(self) -> bool:
        """Return whether the plan restarts a voter of a cluster that has no voter to spare."""
        voting = {*self.voters, *(node.id for node in self._nodes_to_add)} - {*self._removable}
        voting |= {node.id for node in self._nodes if node.observes is False and node.id in self.observers}
        voting -= {node.id for node in self._nodes if node.observes}
        if len(voting) >= 3:
            return False

        stopped = [node for node in self.changing if node.running_id and node.needs_start]
        return any(node.id in voting or node.running_id not in self.observers for node in stopped)

    def carry_out(self) -> None:
        """Deploy the planned changes, in an order that keeps the quorum. Raises RaftkvError at the first failure."""
        self._prepare_changing_nodes()
        self._start_nodes_outside_quorum()

        for node in self._nodes_to_add:
            self._add_to_cluster(node)
        for verb, node_id in self._role_changes:
            self._run_members_command(verb, node_id)
            self._await_leader()
        self._remove_leaving()

        self._restart_one_at_a_time()

    def _prepare_changing_nodes(self) -> None:
        """Apply the changes that need no restart, and notice nodes that have started since the plan was made."""
        for node in self.changing:
            if not node.needs_start:
                self._apply(node)
                continue
            was_down_at_planning = not node.running_id
            if was_down_at_planning and node.refresh_status().get("ready"):
                # The quorum may now depend on this node, so it must be restarted in turn with the other members.
                node.running_id = node.id

    def _start_nodes_outside_quorum(self) -> None:
        """Update and start the changed nodes that are down or not members, as stopping them cannot cost the quorum.

        All are started before any is checked, because they may need each other to become ready.
        """
        nodes = [node for node in self.changing if not node.running_id or not self._is_member(node)]
        do_all_respond = all(node.status for node in self._nodes)
        if not nodes and do_all_respond and not self._await_leader():
            # All nodes run, but cannot connect with their current files. So there is no quorum to protect.
            nodes = self.changing

        for node in nodes:
            self._apply(node)
        for node in nodes:
            is_yet_to_be_added = node.may_join
            # A new node is not ready before it is added, and a cut-off observer must not stop the deployment.
            if not (is_yet_to_be_added or node.id in self.observers):
                self._verify_started(node)

    def _restart_one_at_a_time(self) -> None:
        """Restart the remaining changed nodes: those that are not ready first, and the leader last."""
        while remaining := self.changing:
            run_in_parallel(Node.refresh_status, self._nodes)
            node = min(
                remaining, key=lambda each: (bool(each.status.get("ready")), each.status.get("role") == "leader")
            )
            earlier_findings = {each["check"] for each in node.status.get("findings", ())}
            is_cut_off_observer = node.id in self.observers and not node.status.get("ready")
            self._await_majority(node)
            self._apply(node)
            if not is_cut_off_observer:
                self._verify_started(node, [check for check in _FAILURES if check not in earlier_findings])

    def _describe_interruption(self) -> str:
        """Return the message for an operator who has interrupted the rollout: how far each node has got."""
        lines = ["Interrupted. Run the same command again to finish."]
        lines += [f"  {node.id} on {node.place}: {self._describe_progress(node)}" for node in self._nodes]
        lines += [f"  {node.id} may not be a member yet" for node in self._nodes_to_add]
        lines += [f"  {node_id} may still be a member" for node_id in self.leaving]
        return "\n".join(lines)

    def _describe_progress(self, node: Node) -> str:
        if node.id not in self._ids_with_update_started:
            return "not changed" if node.changes or node.obstacle else "up to date"
        return "its update was in progress; once started, it continues on the host" if node.changes else "updated"

    @contextmanager
    def reporting_interruption(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            raise Interrupted(self._describe_interruption()) from None

    def finish(self) -> None:
        """Raise RaftkvError unless all nodes are up to date and ready. Observers (non-voters) are only reported."""
        observers = [node for node in self._nodes if node.id in self.observers]
        others = [node for node in self._nodes if node not in observers]
        skipped = [f"{node.id}: {node.obstacle}" for node in others if node.obstacle]
        if skipped:
            raise RaftkvError(f"the deployment is incomplete; not deployed to {'. '.join(skipped)}")

        for node in others:
            if not (node.status.get("ready") or self._await_ready(node)):
                raise RaftkvError(f"{node.id} is deployed, but {node.describe_trouble()}; see `raftkv doctor`")
        for node in observers:
            self._report_observer(node)

        skipped_observers = ", ".join(node.id for node in observers if node.obstacle)
        exception = f", except for {skipped_observers}" if skipped_observers else ""
        say(f"{self._name} is up to date{exception}")

    def _report_observer(self, node: Node) -> None:
        """Say so if an observer was skipped or is not ready. Only one that this run has changed is waited for."""
        if node.obstacle:
            say(f"the observer {node.id} keeps its files and secrets until a later deployment: {node.obstacle}")
        elif not (node.status.get("ready") or (node.id in self._ids_with_update_started and self._await_ready(node))):
            say(f"the observer {node.id} is deployed, but {node.describe_trouble()}")

    def _add_to_cluster(self, node: Node) -> None:
        """Add a new node to the cluster, in place of a leaving member if there is one."""
        if not self._await_leader():
            raise RaftkvError(f"{node.id} cannot be added, as the cluster has no leader; see `raftkv doctor`")
        if node.id in self.admitted:
            # It was a member all along, but there was no list of members when the plan was made.
            return

        if node.changes:
            # The new node has not started yet, because the member that it replaces still runs on the same host.
            self._await_majority(node, needs_full_majority=True)
            self._apply(node)
        wait_until(lambda: [node.refresh_status()], lambda: bool(node.status))

        predecessor = self._find_member_to_replace(node)
        if predecessor:
            # This one command removes the predecessor, and adds the new node in its place.
            self._remove_member("replace", predecessor, node.id, node.address)
        elif node.observes:
            self._run_members_command("add", "--observer", node.id, node.address)
        else:
            self._run_members_command("add", node.id, node.address)

        self._await_leader()
        self._verify_started(node)

    def _find_member_to_replace(self, node: Node) -> str | None:
        """Return the leaving member at the new node's address, or else one with the same role, or None."""
        candidates = [each for each in self.leaving if self.members[each]["address"] == node.address]
        candidates += [each for each in self.leaving if (each in self.observers) == bool(node.observes)]
        return candidates[0] if candidates else None

    def _remove_leaving(self) -> None:
        for node_id in self._removable:
            self._remove_member("remove", node_id)
            self._await_leader()

    def _remove_member(self, command: str, node_id: str, *successor: str) -> None:
        address = self.members[node_id]["address"]
        self._run_members_command(command, node_id, *successor)
        self.removed[node_id] = address

    def _is_member(self, node: Node) -> bool:
        """Return whether the process on this node's host may be a member.

        Without a member list, the process is assumed to be a member, unless it runs an earlier node that `node`
        replaces.
        """
        return node.running_id in self.admitted or (not self.admitted and node.running_id == node.id)

    def _run_members_command(self, *words: str) -> None:
        say(self._most_current_node.raftkv("members", *words).decode())

    def _apply(self, node: Node) -> None:
        say(f"{node.id}: {'starting' if node.needs_start else 'updating'}")
        self._ids_with_update_started.add(node.id)
        try:
            node.apply()
        except CommandFailed as error:
            say(error, "  ")
            raise RaftkvError(f"{node.id} failed, so the deployment stops; remove the cause, and repeat it") from None
        node.changes = []

    def _await_majority(self, node: Node, *, needs_full_majority: bool = False) -> None:
        """Before stopping `node`, wait until the other voters form a healthy quorum. Raises RaftkvError if not.

        With one or two members, the plan has already warned of an outage, so it is enough that all others are ready,
        unless `needs_full_majority` demands a majority all the same.
        """
        if node.running_id in self.observers:
            return
        voters = self.voters
        others = [each for each in self._nodes if each.id in voters and each is not node]
        needed = len(voters) // 2 + 1 if needs_full_majority or len(voters) > 2 else len(voters) - 1

        def is_healthy() -> bool:
            return bool(voters) and sum(bool(each.status.get("ready")) for each in others) >= needed

        is_possible = sum(bool(each.status) or not each.obstacle for each in others) >= needed
        if not (is_possible and wait_until(lambda: run_in_parallel(Node.refresh_status, others), is_healthy)):
            reasons = [
                f"; {each.id}: {each.obstacle or each.describe_trouble()}"
                for each in others
                if not each.status.get("ready")
            ]
            reasons += [f"; {each} does not count, as it is leaving" for each in self.leaving if each in voters]
            raise RaftkvError(
                f"{node.running_id} was not stopped, as the other members are not a healthy majority"
                + "".join(reasons)
            )

    def _await_leader(self) -> bool:
        return wait_until(
            lambda: run_in_parallel(Node.refresh_status, self._nodes),
            lambda: any(n.status.get("leader") for n in self._nodes),
        )

    def _await_ready(self, node: Node) -> bool:
        return wait_until(lambda: [node.refresh_status()], lambda: bool(node.status.get("ready")))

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
            # A node that was down before, and responds now, keeps its changes. It may only lack its peers.
            if node.running_id == node.id or not node.status:
                node.show_log_and_roll_back()
            raise RaftkvError(f"{node.id} failed, so the deployment stops: {trouble}")
        say(f"{node.id}: ready")


def _name_action(node: Node) -> str:
    """Return what the deployment will do with a node, for the plan."""
    if not node.changes:
        return "up to date"
    if not node.needs_start:
        return "update"
    return "restart" if node.running_id else "start"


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
