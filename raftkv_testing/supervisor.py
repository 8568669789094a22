"""Runs the nodes of a `LocalCluster`. This process outlives the tests for long enough to clean up after them.

    python -m raftkv_testing.supervisor 3      # number of nodes

The first line of output lists each node's URLs, for clients and for management. Then each line of input is a command,
`start node1`, `wait node1` (until it serves), `stop node1`, `kill node1` or `advance MILLISECONDS HELD_LEASE…`, and
each line of output its result: `null`, or an error text as JSON.

After an empty line or the end of input, it kills all nodes and removes their folder. So this also happens if the
tests are killed.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from raftkv_core.errors import RaftkvError
from raftkv_core.registry import Registry
from raftkv_ops.up.layout import ClusterOptions, lay_out
from raftkv_ops.up.member import LocalMember
from raftkv_server.process import socketdir
from raftkv_server.process.datadir import Layout
from raftkv_server.process.signals import Signals
from raftkv_testing.clock_requests import advance
from raftkv_testing.ports import free_http_port

__all__ = ["main"]

COMMANDS: Final = 0
"""File descriptor of standard input."""
READY_S: Final = 60.0
"""Seconds that a node may take until it serves."""


class ClusterSupervisor:
    """Runs one cluster, in `root`."""

    def __init__(self, root: Path, count: int) -> None:
        self._registry = Registry.discover()
        # Clients need the HTTP plugin. If it is missing, this raises PluginError with a remedy.
        self._registry.transport("http")
        wanted = ClusterOptions(nodes=count, storage="memory", http_port=free_http_port(count))
        self._nodes = {node.name: node for node in lay_out(root, wanted, self._registry, os.environ)}
        self._members: dict[str, LocalMember] = {}
        self._pending: tuple[str, str, float] | None = None
        """The pending command, the node's name and the deadline."""
        self._partial_line = ""

    def run(self, signals: Signals) -> None:
        """Execute commands until there are no more."""
        os.set_blocking(COMMANDS, False)
        for name in self._nodes:
            self._start(name)
        all_urls = (dict(member.urls) for member in self._members.values())
        _reply([(urls["http"], urls["management"]) for urls in all_urls])
        while not signals.stops and self._poll_commands():
            self._step(signals, COMMANDS)

    def close(self, signals: Signals) -> None:
        """Kill all nodes and remove their files outside of `root`."""
        for member in self._members.values():
            member.force()
        while not all(member.ended for member in self._members.values()):
            self._step(signals)
        for member in self._members.values():
            member.close()
            # A node that stopped cleanly has removed its socket itself.
            with suppress(OSError):
                socketdir.remove(Layout(member.node.config.node.data_dir).socket_file.read_text().strip())

    def _start(self, name: str) -> None:
        member = LocalMember(self._nodes[name], self._registry, restart=False)
        member.use_node_module("raftkv_testing.adjustable_node")
        member.start()
        self._members[name] = member

    def _step(self, signals: Signals, *descriptors: int) -> None:
        """Wait for a signal, input on `descriptors` or an event of a node; then let each node advance."""
        members = self._members.values()
        times = [member.wake_at for member in members]
        signals.wait(
            [*descriptors, *(descriptor for member in members for descriptor in member.descriptors)],
            until=min((at for at in times if at is not None), default=None),
        )
        for member in members:
            member.step(time.monotonic())

    def _poll_commands(self) -> bool:
        """Start the commands that have arrived on standard input, and reply once the current one has finished.

        Never blocks. Returns False at an empty line or the end of the input.
        """
        with suppress(BlockingIOError):
            received = os.read(COMMANDS, 65_536).decode()
            *commands, self._partial_line = (self._partial_line + received).split("\n")
            if not received or "" in commands:
                return False
            for command in commands:
                if self._pending is not None:
                    # The client was interrupted and no longer waits, but every command needs its reply.
                    _reply(None)
                self._begin(*command.split())

        if self._pending is not None:
            error = self._poll_command(*self._pending)
            is_finished = error is not None
            if is_finished:
                self._pending = None
                _reply(error or None)
        return True

    def _begin(self, command: str, *arguments: str) -> None:
        if command == "advance":
            self._pending = None
            _reply(advance([node.config.node.data_dir for node in self._nodes.values()], *arguments) or None)
            return

        [name] = arguments
        member = self._members[name]
        self._pending = command, name, time.monotonic() + READY_S
        if command == "stop":
            member.stop()
        elif command == "kill":
            member.force()

    def _poll_command(self, command: str, name: str, until: float) -> str | None:
        """Poll a `start`, `wait`, `stop` or `kill` of the node `name`, whose `wait` may last `until` that time.

        Returns None while the command is pending, and then an error text, which is empty for success.
        """
        member = self._members[name]
        if command == "wait":
            return self._poll_until_serving(member, until)
        if command in ("stop", "kill"):
            return "" if member.ended else None

        if member.ended:
            # This replaces the member by a new one.
            member.close()
            self._start(name)
        # A node that is still shutting down is started by a later poll.
        is_shutting_down = self._members[name].row(time.monotonic()).state in ("stopping", "down")
        return None if is_shutting_down else ""

    def _poll_until_serving(self, member: LocalMember, until: float) -> str | None:
        """Return why the node does not serve, "" if it does, or None while it may still start."""
        now = time.monotonic()
        row = member.row(now)
        if row.state == "ready":
            return ""
        if member.ended or now > until:
            return "\n".join([f"{row.name} does not serve: {row.state} {row.detail}".strip(), *member.failures])
        return None


def _reply(answer: Any) -> None:
    print(json.dumps(answer), flush=True)  # noqa: T201 - the parent process reads it


def main(count: int) -> None:
    """Run a cluster of `count` nodes in a temporary folder until the commands end, and clean up."""
    with Signals() as signals:
        root = Path(tempfile.mkdtemp(prefix="raftkv-test-"))
        try:
            supervisor = ClusterSupervisor(root, count)
            try:
                supervisor.run(signals)
            finally:
                supervisor.close(signals)
        except RaftkvError as error:
            _reply(str(error))
        finally:
            shutil.rmtree(root, ignore_errors=True)


if __name__ == "__main__":
    main(int(sys.argv[1]))
