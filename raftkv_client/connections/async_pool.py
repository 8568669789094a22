"""The asyncio I/O driver and connection pool for the client's sans-I/O request generators (`Steps`)."""

from __future__ import annotations

import asyncio
import math
import os
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from contextvars import copy_context
from typing import Any, Final, TypeVar, cast
from weakref import WeakValueDictionary

from raftkv_client.connections.address_failover import NO_ROUTE
from raftkv_client.connections.blocking_pool import IDLE_S, set_socket_options
from raftkv_client.connections.happy_eyeballs import Addresses, Race
from raftkv_client.connections.hedging import POLL_INTERVAL_S, Overdue, Silent
from raftkv_client.connections.http_codec import BrokenAnswer, NotSent, Response, SpeaksTls
from raftkv_client.connections.nodes import NO_RIVALS, Node, Rivals
from raftkv_client.connections.retry_loop import ATTEMPT_MAX_S, Exchange, Pause, Steps
from raftkv_client.connections.semaphore import FifoSemaphore
from raftkv_client.connections.wrong_url_diagnosis import speaks_tls

__all__ = ["AsyncPool", "in_own_thread"]

T = TypeVar("T")
_POLL_INTERVAL_S: Final = 0.02
"""How often a connecting socket is polled on Windows.

The interval must exceed the resolution of Windows' clock, or the timer would fire at once.
"""
_LOCAL_GRACE_S: Final = 0.5
"""Extra time for a `file:` store to raise its own timeout, which identifies the process that it waited for."""
_HANDSHAKE_TIMEOUT_MIN_S: Final = 0.001
"""asyncio rejects a TLS handshake timeout that is not positive."""
THREADS_MAX: Final = 8
"""Limit on helper threads per event loop and node, as thousands of tasks may connect at once."""
_THREADS: Final[WeakValueDictionary[tuple[asyncio.AbstractEventLoop, Node], FifoSemaphore]] = WeakValueDictionary()
_LOOK_UPS: Final[WeakValueDictionary[tuple[int, Node, int], Future[Addresses]]] = WeakValueDictionary()
"""Running DNS look-ups by process, node and the second of their start.

Tasks share them, so that no renewal queues behind the look-ups of a lock's waiters, and a lost DNS response delays
only the tasks of that second.
"""


class AsyncConnection(asyncio.Protocol):
    """A connection to one node, for one task at a time."""

    def __init__(self) -> None:
        self.idle_since = 0.0
        self.route = NO_ROUTE
        self.timer: asyncio.TimerHandle
        self._is_complete = False
        self.transport: asyncio.Transport | None = None
        self.answer = Response()
        self._response_future: asyncio.Future[Response] | None = None

    def ask(self, data: bytes) -> asyncio.Future[Response]:
        """Send a request, or with empty `data` keep waiting for the previous one.

        The future gives the response or an OSError.
        """
        if data:
            self.answer = Response(self.route)
            self._is_complete = False

        self._response_future = future = asyncio.get_running_loop().create_future()
        if self._is_complete:
            future.set_result(self.answer)
        elif self.transport is None:
            self.fail(BrokenAnswer("the connection was closed"))
        else:
            self.transport.write(data)

        return future

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not inherit from asyncio's, so the type cannot be checked.
        self.transport = cast("asyncio.Transport", transport)
        set_socket_options(transport.get_extra_info("socket"))

    def data_received(self, data: bytes) -> None:
        try:
            self._is_complete = self._is_complete or self.answer.feed(data)
        except BrokenAnswer as error:
            self.fail(error)
            self.close()
        else:
            if self._is_complete and self._response_future is not None and not self._response_future.done():
                self._response_future.set_result(self.answer)

    def connection_lost(self, exc: Exception | None) -> None:
        # After a TLS error, Python 3.10 would otherwise warn of an unclosed transport.
        self.close()
        self.transport = None
        if exc is None:
            self.data_received(b"")
        else:
            self.fail(exc)

    def fail(self, error: Exception) -> None:
        if self._response_future is not None and not self._response_future.done():
            self._response_future.set_exception(error)

    def limit(self, timeout: float, rivals: Rivals, data: bytes) -> None:
        """Start `timer`, which fails the request after `timeout`, or once it is silent and may be repeated."""
        loop = asyncio.get_running_loop()
        if rivals.silence_s < timeout:
            self.timer = loop.call_later(rivals.silence_s, self._check_silence, timeout, rivals, data)
        else:
            self.timer = loop.call_later(timeout, self.fail, TimeoutError("timed out"))

    def _check_silence(self, timeout: float, rivals: Rivals, data: bytes, until: float = 0.0) -> None:
        """Fail the request with `Silent` if it may be repeated; otherwise check again, or fall back to its timeout.

        `until` is the request's deadline on the loop's clock. The first call, after `rivals.silence_s`, computes it.
        """
        loop = asyncio.get_running_loop()
        until = until or loop.time() + timeout - rivals.silence_s
        left_s = until - loop.time()
        if self.answer.status or left_s < POLL_INTERVAL_S:
            self.limit(left_s, NO_RIVALS, data)
        elif rivals.may_repeat(len(data), timeout, left_s):
            self.fail(Silent(self))
        else:
            self.timer = loop.call_later(POLL_INTERVAL_S, self._check_silence, timeout, rivals, data, until)

    def poll(self) -> Response | None:
        """Return the pending request's response if it is complete, without blocking. Raises OSError."""
        if self._is_complete:
            return self.answer
        if self.transport is None:
            raise BrokenAnswer("the connection was closed")
        return None

    def close(self) -> None:
        if self.transport is not None:
            self.transport.abort()


_LoopKey = tuple[int, asyncio.AbstractEventLoop]
"""A process id and an event loop. Connections cannot be used in any other."""
_Pool = tuple[FifoSemaphore, list[AsyncConnection]]
"""The connections to one node: a limit on their number, and those that are idle."""


class AsyncPool:
    """A connection pool that any number of tasks may use, on any event loop."""

    def __init__(self, maximum: float = math.inf) -> None:
        """Create a pool with at most `maximum` connections per node.

        Further requests wait for one, and that counts towards their timeout.
        """
        self._maximum = maximum
        self._pools_by_loop: dict[_LoopKey, defaultdict[Node, _Pool]] = {}

    def _add_loop(self, home: _LoopKey) -> None:
        """Create the pools for an event loop, and drop those of closed loops and of the parent process."""
        for process, loop in list(self._pools_by_loop):
            if process != home[0] or loop.is_closed():
                self._pools_by_loop.pop((process, loop), None)
        self._pools_by_loop[home] = defaultdict(lambda: (FifoSemaphore(self._maximum), []))

    async def run(self, steps: Steps[T]) -> T:
        """Drive a request generator: perform the requests and sleeps that it yields, and return its result.

        Each response is sent back into the generator. A network error is thrown into it, so that it can retry.
        """
        try:
            step = next(steps)
            while True:
                if isinstance(step, Pause):
                    await asyncio.sleep(step.seconds)
                    step = next(steps)
                    continue

                try:
                    earlier_slow_attempt = step.rivals.overdue
                    if earlier_slow_attempt:
                        response = await self._exchange_hedged(step, earlier_slow_attempt)
                    else:
                        response = await self._exchange(*step)
                except OSError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(response)
        except StopIteration as finished:
            result: T = finished.value
            return result
        except BaseException:
            # Otherwise the generator's clean-up would not run until the traceback is freed.
            steps.close()
            raise

    async def _exchange_hedged(self, exchange: Exchange, overdue: Overdue) -> Response:
        """Send a retry while an earlier, slow attempt is still open, and return whichever result arrives first."""
        retry = asyncio.ensure_future(self._exchange(*exchange))
        try:
            while (result := overdue.poll()) is None:
                if retry.done():
                    return retry.result()
                await asyncio.wait([retry], timeout=POLL_INTERVAL_S)
            return result
        finally:
            if not retry.cancel() and not retry.cancelled():
                # Unless the exception is retrieved, asyncio logs the failure of a retry that is no longer needed.
                retry.exception()

    async def _exchange(self, node: Node, data: bytes, timeout: float, rivals: Rivals) -> Response:
        """Send a request over a pooled or new connection, and return the response. Raises OSError.

        `rivals` holds the failover and hedging options. With `rivals.resumed`, the request was already sent over that
        connection, and only the wait for its response continues.
        """
        loop_key = (os.getpid(), asyncio.get_running_loop())
        if loop_key not in self._pools_by_loop:
            self._add_loop(loop_key)

        deadline = time.monotonic() + timeout
        connection_slots, idle_connections = self._pools_by_loop[loop_key][node]
        if not await connection_slots.acquire(timeout):
            raise NotSent(f"all {self._maximum} connections to the node were in use")

        try:
            if rivals.resumed:
                connection = cast("AsyncConnection", rivals.resumed)
            else:
                is_embedded_store_deleted = node.local and node.local.is_removed()
                reusable = None if is_embedded_store_deleted else _pop_usable_connection(node, idle_connections)
                connection = reusable or await _connect(node, deadline - time.monotonic(), rivals)

            try:
                response = await self._send_request(connection, data, deadline - time.monotonic(), rivals)
            except Silent:
                # The response is only late. The caller takes over the open connection, and may keep waiting on it.
                raise
            except OSError as error:
                # The other pooled connections may lead to the same failed server, so they must not be reused.
                node.routes.retire(connection.route)
                await _raise_if_server_expects_tls(node, connection, error, timeout)
                raise

            if response.is_reusable:
                connection.idle_since = time.monotonic()
                idle_connections.append(connection)
            else:
                connection.close()
        finally:
            connection_slots.release()

        return response

    async def _send_request(
        self, connection: AsyncConnection, data: bytes, timeout: float, rivals: Rivals
    ) -> Response:
        """Send a request and await its response. Any failure but `Silent` closes the connection."""
        response = connection.ask(data)
        connection.limit(timeout, rivals, data)
        try:
            return await response
        except Silent:
            raise
        except BaseException:
            # Closing the connection also withdraws a lock request that is still waiting on the server.
            connection.close()
            raise
        finally:
            connection.timer.cancel()

    def close(self) -> None:
        """Close the idle connections of this event loop."""
        for _semaphore, idle in self._pools_by_loop.get((os.getpid(), asyncio.get_running_loop()), {}).values():
            while idle:
                idle.pop().close()


async def in_own_thread(node: Node, function: Callable[..., T], *arguments: object) -> T:
    """Run a blocking function on a new thread.

    The loop's executor is unsuitable: the program may keep it busy until a lock has expired, and it refuses work once
    the main thread has ended.
    """
    threads = _THREADS.setdefault((asyncio.get_running_loop(), node), FifoSemaphore(THREADS_MAX))
    if not await threads.acquire(ATTEMPT_MAX_S):
        raise TimeoutError("timed out")

    try:
        result = _start_thread(function, *arguments)
        return await asyncio.wrap_future(result)
    except asyncio.CancelledError:
        result.add_done_callback(_close_unused_socket)
        raise
    finally:
        threads.release()


def _start_thread(function: Callable[..., T], *arguments: object) -> Future[T]:
    """Call a function on a new thread, in the caller's context, and return a future that cannot be cancelled."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def call() -> None:
        try:
            result.set_result(function(*arguments))
        except BaseException as error:  # noqa: BLE001 - handed to the tasks that wait
            result.set_exception(error)

    threading.Thread(target=copy_context().run, args=(call,)).start()
    return result


def _close_unused_socket(done: Future[Any]) -> None:
    if done.exception() is not None:
        return
    result = done.result()
    if isinstance(result, socket.socket):
        result.close()


async def _raise_if_server_expects_tls(
    node: Node, connection: AsyncConnection, error: OSError, timeout: float
) -> None:
    """Raise SpeaksTls if a plain HTTP connection broke with `error` because the server expects TLS."""
    may_want_tls = isinstance(error, ConnectionError) and node.may_want_tls(connection.answer)
    if may_want_tls and await in_own_thread(node, speaks_tls, node, timeout):
        raise SpeaksTls from error


def _pop_usable_connection(node: Node, idle: list[AsyncConnection]) -> AsyncConnection | None:
    """Return the most recently used idle connection that is still usable, or None. Closes stale ones."""
    while idle:
        connection = idle.pop()
        is_fresh = time.monotonic() - connection.idle_since < IDLE_S and node.routes.is_current(connection.route)
        if is_fresh and connection.transport is not None:
            return connection
        connection.close()
    return None


async def _connect(node: Node, timeout: float, rivals: Rivals) -> AsyncConnection:
    """Connect to a node within `timeout` seconds. Every network error is raised as NotSent."""
    connection = AsyncConnection()
    connecting = asyncio.ensure_future(_open(node, connection, timeout, rivals))
    try:
        # An embedded store gets extra time to raise its own timeout error, which is more informative.
        wait_s = timeout + _LOCAL_GRACE_S if node.local else timeout
        # Unlike `wait`, `wait_for` can swallow a cancellation before Python 3.12.
        done, _pending = await asyncio.wait({connecting}, timeout=wait_s)
        if not done:
            raise NotSent("timed out") from TimeoutError()
        connecting.result()
    except BaseException as error:
        connecting.cancel()
        connection.close()
        if isinstance(error, OSError):
            # A hung server accepts connections but completes no TLS handshake, so try its address last from now on.
            node.routes.retire(connection.route)
        else:
            # This is usually a cancellation. The caller needs to know that there is no request to undo.
            rivals.on_unsent()

        is_invalid_host_name = isinstance(error, UnicodeError)
        if (isinstance(error, OSError) or is_invalid_host_name) and not isinstance(error, NotSent):
            raise NotSent(str(error) or type(error).__name__) from error
        raise

    return connection


async def _open(node: Node, connection: AsyncConnection, timeout: float, rivals: Rivals) -> None:
    """Open a socket to the node, with TLS if the node uses it, and attach `connection` to it. Raises OSError."""
    loop = asyncio.get_running_loop()
    embedded_store = node.local
    if embedded_store:
        sock = await in_own_thread(node, embedded_store.connect, timeout)
        await loop.create_connection(lambda: connection, sock=sock)
        return

    # After `silence_s` without progress, the caller wants to retry on a new connection.
    timeout = min(timeout, rivals.silence_s)
    sock = await _connect_socket(node, timeout, rivals)
    connection.route = node.routes.identify(sock)

    ssl_context = server_name = handshake_timeout_s = None
    if node.tls:
        ssl_context = node.tls.context()
        server_name = node.host
        handshake_timeout_s = max(timeout, _HANDSHAKE_TIMEOUT_MIN_S)
    try:
        await loop.create_connection(
            lambda: connection,
            sock=sock,
            ssl=ssl_context,
            server_hostname=server_name,
            ssl_handshake_timeout=handshake_timeout_s,
        )
    except ConnectionAbortedError as error:
        # asyncio reports a timeout of the TLS handshake as an aborted connection.
        raise TimeoutError(str(error)) from error


async def _connect_socket(node: Node, timeout: float, rivals: Rivals) -> socket.socket:
    """Connect to the first of the node's addresses that accepts (Happy Eyeballs). Raises OSError.

    If the node is slow, the other nodes in `rivals` are tried too; Overtaken is raised if one of them accepts first.
    `timeout` starts after the DNS look-up, as a retry would not make a slow look-up faster.
    """
    with Race(node, await _look_up(node), timeout, rivals) as race:
        while (sock := race.winner()) is None:
            for other_node in race.due_rivals():
                # That node's DNS error is reported when a request is meant for that node.
                with suppress(OSError, UnicodeError):
                    race.join(other_node, await _look_up(other_node))
            wait_s = race.advance()
            await _writable(list(race.pending), wait_s)
    return sock


async def _look_up(node: Node) -> Addresses:
    """Resolve the node's host on a thread. Tasks that ask within the same second share one look-up."""
    # An IP address is parsed at once, and needs no thread.
    try:
        return socket.getaddrinfo(node.host, node.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        key = os.getpid(), node, int(time.monotonic())
    found = _LOOK_UPS.get(key)
    if found is None or found.done():
        found = _LOOK_UPS[key] = _start_thread(socket.getaddrinfo, node.host, node.port, 0, socket.SOCK_STREAM)
    return await asyncio.wrap_future(found)


async def _writable(numbers: list[int], wait: float) -> None:
    """Wait until one of these file descriptors is writable, at most `wait` seconds."""
    loop = asyncio.get_running_loop()
    woken = asyncio.Event()
    with ExitStack() as undo:
        try:
            for number in numbers:
                loop.add_writer(number, woken.set)
                undo.callback(loop.remove_writer, number)
        except NotImplementedError:
            # The default event loop on Windows cannot watch sockets, so the caller has to poll.
            wait = min(wait, _POLL_INTERVAL_S)
        undo.callback(loop.call_later(wait, woken.set).cancel)
        await woken.wait()
