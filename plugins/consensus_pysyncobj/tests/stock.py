"""Stock PySyncObj without sockets, threads or time, to show its faults step by step.

    nodes = Cluster("abc", clock)
    a = nodes.elect("a")
    nodes.run()
    errors = a.ask("value")
    nodes.run("ab")
    assert errors == [SUCCESS]

Nothing happens by itself: a node acts when it is ticked, a message waits in `in_flight` until it is delivered, and
the clock stands still until it is advanced. Links break and come back as those of TCP do (`cut`, `heal`); a test that
wants a link to stall leaves its messages undelivered.
"""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any, NamedTuple

from pysyncobj import journal, syncobj  # type: ignore[import-untyped]

__all__ = [
    "DISCARDED",
    "LEADER_CHANGED",
    "POISON",
    "ROUND_S",
    "SUCCESS",
    "Clock",
    "Cluster",
    "FileJournal",
    "Letter",
    "Node",
    "journal",
    "syncobj",
]

Node = syncobj.Node
FileJournal = journal.FileJournal

SUCCESS = syncobj.FAIL_REASON.SUCCESS
DISCARDED = syncobj.FAIL_REASON.DISCARDED
LEADER_CHANGED = syncobj.FAIL_REASON.LEADER_CHANGED

POISON = "poison"
ROUND_S = 0.11
"""Just above `appendEntriesPeriod`, and far below `raftMinTimeout`."""
ELECTION_S = 2.0
"""Above `raftMaxTimeout`, and far below `leaderFallbackTimeout`."""


class Clock:
    """Replaces `monotonicTime`. With a `step_s`, it advances by that much whenever it is read."""

    def __init__(self) -> None:
        self.now_s = 1_000.0
        self.step_s = 0.0

    def __call__(self) -> float:
        self.now_s += self.step_s
        return self.now_s


class Letter(NamedTuple):
    """A message on its way."""

    source: str
    target: str
    body: dict[str, Any]

    @property
    def kind(self) -> str:
        return str(self.body["type"])


class FakeTransport(syncobj.Transport):  # type: ignore[misc]
    """Posts messages to linked nodes, by way of `in_flight`."""

    def __init__(self, name: str, in_flight: list[Letter]) -> None:
        super().__init__(None, None, [])
        self.name = name
        self.links: set[str] = set()
        self._in_flight = in_flight

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        if node.id not in self.links:
            return False
        self._in_flight.append(Letter(self.name, node.id, copy.deepcopy(message)))
        return True

    def link(self, name: str, *, is_readonly: bool = False) -> None:
        self.links.add(name)
        (self._onReadonlyNodeConnected if is_readonly else self._onNodeConnected)(Node(name))

    def unlink(self, name: str) -> None:
        if name in self.links:
            self.links.remove(name)
            self._onNodeDisconnected(Node(name))

    def receive(self, letter: Letter) -> None:
        self._onMessageReceived(Node(letter.source), copy.deepcopy(letter.body))


class Stock(syncobj.SyncObj):  # type: ignore[misc]
    """A replicated list of strings."""

    def __init__(self, name: str, others: str, transport: FakeTransport, **settings: Any) -> None:
        conf = syncobj.SyncObjConf(autoTick=False, useFork=False, **settings)
        super().__init__(Node(name), [Node(other) for other in others], conf, nodeClass=Node, transport=transport)
        self.values: list[str] = []

    @syncobj.replicated  # type: ignore[untyped-decorator]
    def put(self, value: str) -> None:
        if value == POISON:
            raise ValueError(value)
        self.values.append(value)

    def ask(self, value: str) -> list[int]:
        """Put a value; the result receives the reasons passed to the callback."""
        errors: list[int] = []
        self.put(value, callback=lambda _, error: errors.append(error))
        return errors

    def private(self, name: str) -> Any:
        return getattr(self, f"_SyncObj__{name}")

    def holds(self, value: str) -> bool:
        """Whether the node's log has the command that puts this value."""
        return any(value.encode() in command for command, _, _ in self.private("raftLog")[:])


class Cluster:
    """Nodes, each named by a letter."""

    def __init__(self, names: str, clock: Clock, folder: Path | None = None, **settings: Any) -> None:
        self.clock = clock
        self.in_flight: list[Letter] = []
        self.nodes: dict[str, Stock] = {}
        self.transports: dict[str, FakeTransport] = {}
        self._names = names
        self._folder = folder
        self._settings = settings
        for name in names:
            self.start(name)

    def __getitem__(self, name: str) -> Stock:
        return self.nodes[name]

    def start(self, name: str, others: str | None = None) -> Stock:
        """Start a node, with the files from its last run if the cluster has a folder, and link it with all running
        nodes."""
        files = {}
        if self._folder is not None:
            files = {"journalFile": str(self._folder / f"{name}.journal"), "fullDumpFile": str(self.dump_file(name))}
        others = self._names.replace(name, "") if others is None else others
        self.transports[name] = FakeTransport(name, self.in_flight)
        self.nodes[name] = Stock(name, others, self.transports[name], **files, **self._settings)
        self.heal(name)
        return self.nodes[name]

    def stop(self, name: str) -> None:
        """Stop a node like a kill: it cannot change its files on the way out."""
        self.cut(name)
        self.transports.pop(name)
        self.nodes.pop(name).destroy()

    def dump_file(self, name: str) -> Path:
        assert self._folder is not None
        return self._folder / f"{name}.dump"

    def cut(self, name: str, others: str | None = None) -> None:
        """Break links, and lose the messages on them."""
        for other in set(others or self.nodes) - {name}:
            self.transports[name].unlink(other)
            self.transports[other].unlink(name)
            self.drop(name, other)
            self.drop(other, name)

    def heal(self, name: str, others: str | None = None) -> None:
        for other in set(others or self.nodes) - {name}:
            self.transports[name].link(other)
            self.transports[other].link(name)

    def waiting(self, source: str = "", target: str = "", kind: str = "") -> list[Letter]:
        """Return the messages in flight, in order; an empty argument matches all."""
        return [
            letter
            for letter in self.in_flight
            if source in ("", letter.source) and target in ("", letter.target) and kind in ("", letter.kind)
        ]

    def post(self, *letters: Letter) -> None:
        """Put messages in flight, such as copies of delivered ones."""
        self.in_flight.extend(letters)

    def drop(self, source: str = "", target: str = "", kind: str = "") -> None:
        for letter in self.waiting(source, target, kind):
            self.in_flight.remove(letter)

    def deliver(self, source: str = "", target: str = "", kind: str = "", most: int | None = None) -> None:
        """Deliver the messages in flight now, but not the answers to them."""
        for letter in self.waiting(source, target, kind)[:most]:
            self.in_flight.remove(letter)
            self.transports[letter.target].receive(letter)

    def tick(self, names: str, after_s: float = 0.0) -> None:
        self.clock.now_s += after_s
        for name in names:
            self.nodes[name].doTick()

    def run(self, names: str | None = None, rounds: int = 5) -> None:
        """Let time pass for these nodes, and deliver their messages. Leaders act first, so that followers hear them
        and do not campaign."""
        names = names or "".join(self.nodes)
        for _ in range(rounds):
            self.clock.now_s += ROUND_S
            for name in sorted(names, key=lambda name: not self[name]._isLeader()):
                self.tick(name)
                while letters := [letter for letter in self.in_flight if {letter.source, letter.target} <= {*names}]:
                    self.in_flight.remove(letters[0])
                    self.transports[letters[0].target].receive(letters[0])

    def campaign(self, name: str) -> None:
        """Let the node's election timeout pass, unnoticed by the others."""
        self.tick(name, after_s=ELECTION_S)

    def elect(self, name: str, voters: str = "") -> Stock:
        """Let the node campaign and get these votes, or all that it can get; its first entry is in flight
        afterwards."""
        self.campaign(name)
        for voter in voters or self.nodes:
            self.deliver(name, voter, "request_vote")
            self.deliver(voter, name, "response_vote")
        assert self[name]._isLeader()
        return self[name]

    def close(self) -> None:
        for node in self.nodes.values():
            node.destroy()
