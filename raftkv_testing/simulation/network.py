"""A simulated network in one process. Tests can slow down, block, break or refuse connections.

    network = SimulatedNetwork(random.Random(seed))
    here = network.endpoint("node1")                    # the network in an engine's context, for one process
    await here.listen("127.0.0.1:7001", accept)
    reader, writer = await there.connect("127.0.0.1:7001", timeout_s=1.0)

    network.partition(["node1"], ["node2", "node3"])    # both ways; written data waits, as with TCP
    network.cut("node2", "node1")                       # one way: node1 receives nothing from node2
    network.heal()
    network.break_connections("node1", "node2", deliver=True)   # written data arrives, then both ends are reset
    network.refuse("node1")                             # new connections to it are refused
    network.slow("node1", "node2", (0.2, 0.3))          # seconds of delay, drawn for each write
    network.throttle("node1", "node2", 125_000)         # bytes a second, for each connection

Readers and writers are asyncio's own, on a simulated transport, so they have its flow control and its errors. Data on
a connection stays in order; different connections may overtake each other. Each write arrives in one piece unless
its link is throttled. `connect` raises ConnectionRefusedError if the node is down or refuses, and
`asyncio.TimeoutError` if the path is cut or the machine has no power.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Final

from raftkv_testing.simulation.clock import SimulatedClock
from raftkv_testing.simulation.executor import SimulatedCrash

__all__ = ["Endpoint", "SimulatedNetwork"]

STREAM_BYTES: Final = 1 << 20
RESET_S: Final = 0.000_1
"""Seconds between a delivery and the reset after it, because asyncio would report a reset before unread data."""
HIGH_WATER_BYTES: Final = 64 << 10
"""Amount of undelivered data from which `drain` waits; asyncio's default."""
PACKET_BYTES: Final = 16 << 10
"""Size of the packets on a throttled link."""

Accept = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
Delay = tuple[float, float]

_EOF: Final = "eof"
_RESET: Final = "reset"


class SimulatedNetwork:
    """All links between nodes, by node id. `choice` is the only source of randomness."""

    def __init__(self, choice: random.Random, *, delay_s: Delay = (0.000_1, 0.001)) -> None:
        self.delay_s = delay_s
        """Delay of each write, on links without a `slow` call."""
        self.written_bytes = 0
        self._choice = choice
        self._loop = asyncio.get_running_loop()
        self._delays: dict[tuple[str, str], Delay] = {}
        self._rates: dict[tuple[str, str], float] = {}
        self._cuts: set[tuple[str, str]] = set()
        self._refusing: set[str] = set()
        self._listening: dict[str, tuple[Endpoint, Accept]] = {}
        self._addresses: dict[str, str] = {}
        """The last node that listened on each address, even if it is down now."""
        self._connections: list[_Transport] = []
        self._silent: set[str] = set()
        self._changed = asyncio.Event()

    def endpoint(self, name: str, clock: SimulatedClock | None = None) -> Endpoint:
        """Return the endpoint through which a new process of the node `name` listens and connects."""
        self._silent.discard(name)
        self._wake()
        return Endpoint(self, name, clock or SimulatedClock())

    # ---------------------------------------------------------------- faults

    def slow(self, source: str, target: str, delay_s: Delay) -> None:
        """Set the delay of a link, in one direction."""
        self._delays[source, target] = delay_s

    def throttle(self, source: str, target: str, rate_bytes: float) -> None:
        """Limit each connection of a link to so many bytes a second, in one direction, for what is written from now
        on."""
        self._rates[source, target] = rate_bytes

    def cut(self, source: str, target: str) -> None:
        """Block all data from `source` to `target` until `heal`."""
        self._cuts.add((source, target))

    def partition(self, *groups: Iterable[str]) -> None:
        """Cut every link between different groups, in both directions."""
        for one, other in itertools.permutations([list(group) for group in groups], 2):
            for pair in itertools.product(one, other):
                self.cut(*pair)

    def isolate(self, name: str) -> None:
        """Cut every link between a node and all others that ever listened, in both directions."""
        self.partition([name], set(self._addresses.values()) - {name})

    def heal(self) -> None:
        """Undo all cuts, delays, throttles and refusals; waiting data arrives now."""
        self._cuts.clear()
        self._delays.clear()
        self._rates.clear()
        self._refusing.clear()
        self._wake()

    def refuse(self, name: str) -> None:
        """Refuse new connections to a node; existing ones stay."""
        self._refusing.add(name)

    def break_connections(self, one: str, other: str | None = None, *, deliver: bool) -> None:
        """Reset the connections of `one` (with `other`), at both ends.

        `deliver`: first deliver the data written so far, except on links that are cut, and let the receiver read it
        before the reset. Later writes are lost. A request can thus arrive while its response does not. Otherwise, all
        data in transit is lost.
        """
        for transport in list(self._connections):
            if transport.source.name == one and other in (None, transport.peer.source.name):
                self._break_connection((transport, transport.peer), deliver=deliver)

    def _break_connection(self, ends: tuple[_Transport, _Transport], *, deliver: bool) -> None:
        """Make both ends of a connection lose all further data, and reset them.

        With `deliver`, the data in transit arrives first, and the reset is delayed so that it can be read.
        """
        for end in ends:
            if deliver:
                end.deliver_now()
            end.drop()
        for end in ends:
            if deliver:
                self._loop.call_later(RESET_S, end.reset)
            else:
                end.reset()

    # ---------------------------------------------------------------- for endpoints and transports

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cuts

    def delay(self, source: str, target: str) -> float:
        low, high = self._delays.get((source, target), self.delay_s)
        return low + (high - low) * self._choice.random()

    def rate_bytes(self, source: str, target: str) -> float | None:
        return self._rates.get((source, target))

    def open(self, address: str, endpoint: Endpoint, accept: Accept) -> None:
        if address in self._listening:
            raise OSError(errno.EADDRINUSE, f"{os.strerror(errno.EADDRINUSE)}: {address}")
        self._listening[address] = (endpoint, accept)
        self._addresses[address] = endpoint.name
        self._wake()

    def close(self, address: str, endpoint: Endpoint) -> None:
        if self._listening.get(address, (None,))[0] is endpoint:
            del self._listening[address]

    async def connect(self, source: Endpoint, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect `source` to the listener at `address`, in one round trip. Wait while the target is unreachable."""
        target = self._addresses.get(address, address)
        await asyncio.sleep(self.delay(source.name, target))
        while (
            self.is_cut(source.name, target)
            or self.is_cut(target, source.name)
            or target in self._silent
            or (address in self._listening and self._listening[address][0].clock.frozen)
        ):
            self._changed.clear()
            await self._changed.wait()

        await asyncio.sleep(self.delay(target, source.name))
        if address not in self._listening or target in self._refusing or source.dead:
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"{os.strerror(errno.ECONNREFUSED)}: {address}")

        listener, accept = self._listening[address]
        ours = _Transport(self, source)
        theirs = _Transport(self, listener)
        ours.peer = theirs
        theirs.peer = ours
        self._connections += (ours, theirs)
        listener.accepted(accept, *theirs.streams())
        return ours.streams()

    def remove(self, transport: _Transport) -> None:
        if transport in self._connections:
            self._connections.remove(transport)

    def end_life(self, endpoint: Endpoint, *, silently: bool) -> None:
        """Close the listeners and connections of a simulated process that has ended.

        `silently` means that its machine lost power, so that peers get no reset, and new connections time out.
        """
        if silently:
            self._silent.add(endpoint.name)
        for address, (listener, _accept) in list(self._listening.items()):
            if listener is endpoint:
                del self._listening[address]
        for transport in [found for found in self._connections if found.source is endpoint]:
            transport.die(silently=silently)

    def has_power(self, name: str) -> bool:
        """Return whether the node's machine would respond, even if no process runs on it."""
        return name not in self._silent

    def _wake(self) -> None:
        self._changed.set()
        for transport in list(self._connections):
            transport.pump()


class Endpoint:
    """Implements `raftkv_core.interfaces.consensus.Network` for one process of one node."""

    def __init__(self, network: SimulatedNetwork, name: str, clock: SimulatedClock) -> None:
        self.name = name
        self.clock = clock
        self.dead = False
        self._network = network
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._context = copy_context()
        """The context for callbacks on incoming connections, which belong to this node and not to the peer."""

    async def listen(self, address: str, accept: Accept) -> _Server:
        self._network.open(address, self, accept)
        return _Server(self._network, address, self)

    async def connect(self, address: str, timeout_s: float) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a simulated connection. Raises OSError or asyncio.TimeoutError, like the real network."""
        return await asyncio.wait_for(self._network.connect(self, address), timeout_s)

    def end(self, *, silently: bool = False) -> None:
        """Kill the simulated process. Its peers see connection resets, unless `silently` simulates a power loss."""
        self.dead = True
        self._network.end_life(self, silently=silently)
        for task in list(self._tasks):
            task.cancel()

    def call(self, callback: Callable[..., object], *args: Any) -> None:
        """Run a callback in this node's context, since delivery otherwise runs in the sender's."""
        # The machine may crash during the call.
        with suppress(SimulatedCrash):
            self._context.copy().run(callback, *args)

    def accepted(self, accept: Accept, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = self._context.copy().run(asyncio.ensure_future, _handled(accept, reader, writer))
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)


async def _handled(accept: Accept, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        await accept(reader, writer)
    except (OSError, SimulatedCrash):
        # The connection broke, or the node crashed. asyncio's own server ignores that too.
        writer.close()


class _Server:
    """The result of `listen`; behaves like `asyncio.Server`."""

    def __init__(self, network: SimulatedNetwork, address: str, endpoint: Endpoint) -> None:
        self._network = network
        self._address = address
        self._endpoint = endpoint
        self.sockets: tuple[Any, ...] = ()

    def close(self) -> None:
        self._network.close(self._address, self._endpoint)

    async def wait_closed(self) -> None:
        pass


class _Transport(asyncio.Transport):
    """One end of a connection, with the data that the other end has not received yet."""

    peer: _Transport

    def __init__(self, network: SimulatedNetwork, source: Endpoint) -> None:
        super().__init__()
        self.source = source
        self._network = network
        self._loop = asyncio.get_running_loop()
        self._reader = asyncio.StreamReader(STREAM_BYTES, self._loop)
        self._protocol: asyncio.Protocol = asyncio.StreamReaderProtocol(self._reader, loop=self._loop)
        self._in_transit: deque[tuple[float, bytes | str]] = deque()
        self._buffered = 0
        self._high = HIGH_WATER_BYTES
        self._writing_paused = False
        self._reading_paused = False
        self._timer: asyncio.TimerHandle | None = None
        self._closing = False
        self._drops_writes = False
        self._lost = False

    def streams(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        self._protocol.connection_made(self)
        return self._reader, asyncio.StreamWriter(self, self._protocol, self._reader, self._loop)

    # ---------------------------------------------------------------- called by asyncio

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self._closing:
            self._network.written_bytes += len(data)
            self._send(bytes(data))
            if self._buffered > self._high and not self._writing_paused:
                self._writing_paused = True
                self._protocol.pause_writing()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._send(_EOF)

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        """Close the connection after all written data has arrived."""
        if not self._closing:
            self._closing = True
            self._send(_EOF)
            self._loop.call_soon(self._gone, None)

    def abort(self) -> None:
        """Reset the connection; undelivered data is lost."""
        if not self._lost:
            self._closing = True
            self._clear()
            self._send(_RESET)
            self._loop.call_soon(self._gone, None)

    def pause_reading(self) -> None:
        self._reading_paused = True

    def resume_reading(self) -> None:
        self._reading_paused = False
        self.peer.pump()

    def is_reading(self) -> bool:
        return not (self._reading_paused or self._closing)

    def get_write_buffer_size(self) -> int:
        return self._buffered

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:  # noqa: ARG002
        self._high = HIGH_WATER_BYTES if high is None else high

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return {"peername": (self.peer.source.name, 0), "sockname": (self.source.name, 0)}.get(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol)
        self._protocol = protocol

    # ---------------------------------------------------------------- delivery

    def _send(self, payload: bytes | str) -> None:
        """Queue bytes, or the marker of an end of file or a reset, to arrive at the peer after the link's delay."""
        if self._drops_writes:
            return
        was_idle = not self._in_transit
        arrives_at = self._loop.time() + self._network.delay(self.source.name, self.peer.source.name)
        if not was_idle:
            # Like TCP, the connection keeps its order although delays vary.
            previous_arrival, _previous_payload = self._in_transit[-1]
            arrives_at = max(arrives_at, previous_arrival)

        bytes_per_s = self._network.rate_bytes(self.source.name, self.peer.source.name)
        if bytes_per_s and isinstance(payload, bytes):
            # On a throttled link, the data arrives packet by packet.
            for start in range(0, len(payload), PACKET_BYTES):
                packet = payload[start : start + PACKET_BYTES]
                arrives_at += len(packet) / bytes_per_s
                self._in_transit.append((arrives_at, packet))
        else:
            self._in_transit.append((arrives_at, payload))

        if isinstance(payload, bytes):
            self._buffered += len(payload)
        if was_idle:
            # Otherwise a delivery is already scheduled.
            self.pump()

    def pump(self) -> None:
        """Deliver the data that is due, and set a timer for the rest."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._in_transit and not self._is_held():
            if self._in_transit[0][0] > self._loop.time():
                self._timer = self._loop.call_at(self._in_transit[0][0], self.pump)
                return
            self._deliver()

    def deliver_now(self) -> None:
        """Deliver all data regardless of its delay."""
        while self._in_transit and not self._is_held():
            self._deliver()

    def _is_held(self) -> bool:
        """Return whether delivery must wait: the link is cut, or the receiver is frozen or has paused reading."""
        target = self.peer.source
        if self._network.is_cut(self.source.name, target.name):
            return True
        if target.clock.frozen:
            target.clock.when_running(self.pump)
            return True
        return self.peer._reading_paused and not self.peer._lost

    def _deliver(self) -> None:
        """Pass the oldest item in transit to the peer, and resume writing once the buffer is down to a quarter."""
        _arrives, what = self._in_transit.popleft()
        if isinstance(what, bytes):
            self._buffered -= len(what)
            if self._writing_paused and self._buffered <= self._high // 4:
                self._writing_paused = False
                self._protocol.resume_writing()
        self.peer._arrived(what)

    def _arrived(self, payload: bytes | str) -> None:
        """Handle data, an end of file or a reset from the peer, as TCP would."""
        is_closed_here = self._lost or self._closing
        if payload == _RESET:
            self.reset()
        elif is_closed_here:
            # The kernel responds to data for a closed socket with a reset, unless the machine has no power.
            if payload != _EOF and self._network.has_power(self.source.name):
                self._send(_RESET)
        elif isinstance(payload, bytes):
            self.source.call(self._protocol.data_received, payload)
        else:
            self._protocol.eof_received()

    # ---------------------------------------------------------------- ends

    def drop(self) -> None:
        """Drop all data in transit, and all later writes."""
        self._drops_writes = True
        self._clear()

    def reset(self) -> None:
        """Break the connection; users of this end get a ConnectionResetError."""
        self._closing = True
        self.drop()
        self._gone(ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)))

    def die(self, *, silently: bool) -> None:
        """Reset the connection because its process died.

        With `silently`, as in a power loss, the peer is not notified.
        """
        if silently:
            self._closing = True
            self._clear()
            self._gone(None)
        else:
            self.abort()

    def _clear(self) -> None:
        self._in_transit.clear()
        self._buffered = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _gone(self, error: Exception | None) -> None:
        """Tell the protocol once that the connection is lost, and forget the connection when both ends are."""
        if not self._lost:
            self._lost = True
            self._protocol.connection_lost(error)
            if self.peer._lost:
                self._network.remove(self)
                self._network.remove(self.peer)
