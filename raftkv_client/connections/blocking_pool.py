"""The blocking I/O driver and connection pool for the client's sans-I/O request generators (`Steps`)."""

from __future__ import annotations

import os
import socket
import time
import weakref
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar, cast

from raftkv_client import system
from raftkv_client.connections.address_failover import NO_ROUTE, Route
from raftkv_client.connections.happy_eyeballs import Addresses, Race
from raftkv_client.connections.hedging import POLL_INTERVAL_S, Silent
from raftkv_client.connections.http_codec import NotSent, Response, SpeaksTls
from raftkv_client.connections.nodes import NO_RIVALS, Node, Nodes, Overtaken, Rivals
from raftkv_client.connections.retry_loop import ATTEMPT_S, Pause, Steps
from raftkv_client.connections.wrong_url_diagnosis import speaks_tls

__all__ = ["IDLE_S", "BlockingConnection", "BlockingPool", "Connection", "Stopped", "set_socket_options"]

T = TypeVar("T")
IDLE_S: Final = 10.0
"""The idle time after which a connection is not reused. The node closes idle connections after 15 s by default."""
PART_BYTES: Final = 64 << 10
"""Bytes to receive at a time: larger buffers cost a system call each, which takes longer than a small response."""


def set_socket_options(sock: socket.socket) -> None:
    """Enable TCP_NODELAY, and TCP keepalive that detects a dead peer within 30 seconds even during a long poll."""
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, number in (("TCP_KEEPIDLE", 15), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3)):
        if hasattr(socket, name):  # not every system has all of them
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), number)


def connect(node: Node, timeout: float, rivals: Rivals) -> BlockingConnection:
    """Connect to a node. Raises NotSent."""
    if node.local:
        pair = node.local.connect(timeout)
        set_socket_options(pair)
        return BlockingConnection(pair)

    route = NO_ROUTE
    try:
        with Race(node, _look_up(node), timeout, rivals) as race:
            while (sock := race.winner(race.advance())) is None:
                for rival in race.due_rivals():
                    with suppress(OSError, UnicodeError):  # reported when that node is tried first
                        race.join(rival, _look_up(rival))

        route = node.routes.identify(sock)
        sock.settimeout(timeout)
        set_socket_options(sock)
        if node.tls:
            sock = node.tls.context().wrap_socket(sock, server_hostname=node.host)
        return BlockingConnection(sock, route)
    except Overtaken:
        raise
    except (OSError, UnicodeError) as error:  # UnicodeError: an invalid host name
        node.routes.retire(route)  # a hung node accepts connections, but completes no TLS handshake
        raise NotSent(str(error) or type(error).__name__) from error
    except BaseException:
        rivals.on_unsent()
        raise


def _connect_with_retries(node: Node, timeout: float) -> BlockingConnection:
    """Connect, and retry after a timeout, as the address may also lead to healthy members. Raises NotSent."""
    left_s = timeout
    attempt_s = min(ATTEMPT_S, timeout / 4)
    while attempt_s < left_s:
        try:
            return connect(node, attempt_s, NO_RIVALS)
        except NotSent as error:
            if not isinstance(error.__cause__, TimeoutError):
                raise
        left_s -= attempt_s
        attempt_s *= 2  # a single node may just be slow

    return connect(node, left_s, NO_RIVALS)


def _look_up(node: Node) -> Addresses:
    host = node.host.encode() if node.host.isascii() else node.host  # for text, Python would import a codec
    return socket.getaddrinfo(host, node.port, type=socket.SOCK_STREAM)


class BlockingConnection:
    """A connection to one node, for one thread at a time."""

    def __init__(self, sock: socket.socket, route: Route = NO_ROUTE) -> None:
        self.sock = sock
        self.route = route
        self.answer: Response | None = None
        """The response that `poll` is reading."""
        self._process = os.getpid()
        self.since = 0.0
        self.timeout = -1.0
        self.is_new = True
        """Whether nothing was sent yet. With TLS, data from the handshake may then still be unread."""
        self.has_input = system.input_probe(sock)
        # No shutdown, which would break the connection for a parent process that still uses it. And no `__del__`: in
        # a cycle of references, the socket's own would run first, and warn.
        weakref.finalize(self, sock.close).atexit = False

    def limit(self, timeout: float) -> None:
        """Set the timeout for sending and receiving."""
        if abs(self.timeout - timeout) >= 0.001:  # saves a system call
            self.sock.settimeout(timeout)
            self.timeout = timeout

    def send(self, data: bytes) -> bool:
        """Send data.

        Returns False if the node has closed the connection: it may have refused the request before reading the whole
        body, and its response can still be read.
        """
        self.is_new = False
        try:
            self.sock.sendall(data)
        except ConnectionError:
            return False
        except OSError as error:
            if type(error).__name__ != "SSLEOFError":  # ssl is imported only where it is used
                raise
            return False
        return True

    def poll(self) -> Response | None:
        """Return the pending request's response if it is complete, without blocking. Raises OSError."""
        answer = self.answer = self.answer or Response(self.route)
        self.limit(0.001)
        with suppress(TimeoutError):
            while not answer.feed(self.sock.recv(PART_BYTES)):
                pass
            return answer
        return None

    def end(self) -> None:
        """Shut the connection down.

        That wakes a thread waiting for a response, and reaches the node even if a child process still has the socket.
        """
        if self._process == os.getpid():  # under gevent, a child continues the calls of its parent
            with suppress(OSError):
                system.shut_down(self.sock)

    def close(self) -> None:
        self.end()
        self.sock.close()

    def close_if_inherited(self) -> None:
        if self._process != os.getpid():
            with suppress(OSError):  # a daemon may have closed all its descriptors
                self.sock.close()


Connection = BlockingConnection
"""The name of this class in release 0.1.1."""


class Stopped(Exception):
    """Another thread called `BlockingPool.stop`."""


class BlockingPool:
    """A connection pool for any number of threads. After a fork, the child opens its own connections."""

    def __init__(self) -> None:
        self._process = os.getpid()
        self._idle: defaultdict[Node, deque[BlockingConnection]] = defaultdict(deque)
        self._used: set[BlockingConnection] = set()
        self._is_stopped = False

    def run(self, steps: Steps[T], sleep: Callable[[float], object] = time.sleep) -> T:
        """Drive a request generator: perform the requests and sleeps that it yields, and return its result.

        Raises Stopped after `stop`.
        """
        try:
            step = next(steps)
            while True:
                if isinstance(step, Pause):
                    sleep(step.seconds)
                    step = next(steps)
                    continue

                try:
                    answer = self.exchange(*step)
                except OSError as error:
                    if self._is_stopped:
                        raise Stopped from None
                    step = steps.throw(error)
                else:
                    step = steps.send(answer)
        except StopIteration as end:
            result: T = end.value
            return result
        except BaseException:
            steps.close()  # now, not when the traceback is freed
            raise

    def reach(self, nodes: Nodes, timeout: float) -> None:
        """Connect to the first node that accepts, for the next request. Raises NotSent if none does."""
        if len(nodes.all) == 1 and not nodes.local:
            return self._keep(nodes.current, _connect_with_retries(nodes.current, timeout))
        untried = nodes.rivals
        while True:
            node = nodes.current
            untried = untried.without(node)
            try:
                return self._keep(node, connect(node, timeout / len(nodes.all), untried))
            except NotSent as error:
                if not untried.nodes:
                    raise
                nodes.leave(node, error.winner if isinstance(error, Overtaken) else untried.nodes[0])

    def exchange(self, node: Node, data: bytes, timeout: float, rivals: Rivals = NO_RIVALS) -> Response:
        """Send a request and return the response. Raises OSError."""
        until = time.monotonic() + timeout
        overdue = rivals.overdue
        result = overdue.poll() if overdue else None
        if result:
            return result

        if rivals.resumed:
            connection = cast("BlockingConnection", rivals.resumed)
        else:
            kept = None if node.local and node.local.is_removed() else self._take(node)
            connection = kept or connect(node, min(timeout, rivals.silence_s), rivals)

        self._used.add(connection)
        answer = Response(connection.route)
        try:
            if self._is_stopped:  # checked after `_used.add`, so that `stop` cannot miss the connection
                raise ConnectionAbortedError
            self.round_trip(connection, data, answer, timeout, until, rivals=rivals)
        except Silent:
            raise
        except BaseException as error:  # closing the connection withdraws a claim that still waits
            connection.close()
            if isinstance(error, OSError) and not self._is_stopped:
                node.routes.retire(connection.route)
            may_want_tls = isinstance(error, ConnectionError) and node.may_want_tls(answer)
            if may_want_tls and not self._is_stopped and speaks_tls(node, timeout):
                raise SpeaksTls from error
            raise
        finally:
            self._used.discard(connection)

        if overdue and overdue.result:  # the earlier attempt won, so this connection's response is unread
            connection.close()
            return overdue.result

        if answer.is_reusable:
            self._keep(node, connection)
        else:
            connection.close()
        return answer

    def round_trip(
        self,
        connection: BlockingConnection,
        data: bytes,
        answer: Response,
        timeout: float,
        until: float,
        *,
        rivals: Rivals = NO_RIVALS,
    ) -> None:
        """Send a request and read until its response, or that of an earlier hedged attempt, is complete.

        Raises OSError.
        """
        # Read in short waits if an earlier attempt must be polled too, or if silence may trigger a repeat.
        silence_s = POLL_INTERVAL_S if rivals.overdue else rivals.silence_s
        wait_s = min(silence_s, timeout)
        send_s = timeout if rivals.overdue or len(data) > PART_BYTES else wait_s
        if connection.timeout != send_s:
            connection.limit(send_s)

        connection.send(data)
        is_silent = True
        while True:
            if connection.timeout != wait_s:
                connection.limit(wait_s)
            try:
                if answer.feed(connection.sock.recv(PART_BYTES)):
                    return
                is_silent = False
            except TimeoutError as error:
                if error.errno:  # the kernel has given up on the connection
                    raise
                # A wait that was cut short for hedging is not the request's timeout; that is checked below.
                if is_silent and rivals.silence_s < timeout:
                    if rivals.may_repeat(len(data), timeout, until - time.monotonic()):
                        raise Silent(connection) from None
                elif not rivals.overdue:
                    raise

            if rivals.overdue and rivals.overdue.poll():
                return
            left_s = until - time.monotonic()
            if left_s <= 0:
                raise TimeoutError("timed out")
            wait_s = min(left_s, POLL_INTERVAL_S) if rivals.overdue or is_silent else left_s

    def _drop_inherited(self) -> None:
        """After a fork, forget the inherited connections without shutting them down, as the parent still uses
        them.
        """
        for connection in list(self._used):  # a greenlet survives a fork, and would read the parent's response
            connection.close_if_inherited()
        self._idle = defaultdict(deque)
        self._used = set()
        self._process = os.getpid()  # last, so that no other thread takes an inherited connection meanwhile

    def _take(self, node: Node) -> BlockingConnection | None:
        """Return the most recently used idle connection that is still usable, or None. Closes stale ones."""
        if self._process != os.getpid():
            self._drop_inherited()
        while True:
            try:
                connection = self._idle[node].pop()
            except IndexError:
                return None
            is_fresh = time.monotonic() - connection.since <= IDLE_S and node.routes.is_current(connection.route)
            # Anything that arrived while the connection was idle means that the node has closed it.
            if is_fresh and (connection.is_new or not connection.has_input()):
                return connection
            connection.close()

    def _keep(self, node: Node, connection: BlockingConnection) -> None:
        """Return a connection to the pool, and close the oldest one if it has been idle for too long."""
        connection.since = time.monotonic()
        idle = self._idle[node]
        idle.append(connection)
        if self._is_stopped:  # `stop` may have come just before
            self.close()
        try:  # after a burst, close surplus connections
            if idle[0].since < connection.since - IDLE_S:
                idle.popleft().close()
        except IndexError:  # another thread took it
            pass

    def close(self) -> None:
        """Close idle connections. Those in use return to the pool after their call."""
        for node in list(self._idle):
            while connection := self._take(node):
                connection.close()

    def stop(self) -> None:
        """Close all connections, and make current and future calls of all threads raise Stopped."""
        self._is_stopped = True
        if self._process != os.getpid():
            self._drop_inherited()
        for connection in list(self._used):
            connection.end()
        self.close()
