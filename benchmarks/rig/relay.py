"""Simulates network latency on one machine: a TCP relay on loopback that delays every byte."""

from __future__ import annotations

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

__all__ = ["relayed"]

HOST: Final = "127.0.0.1"
STOP_S: Final = 0.1


@contextmanager
def relayed(ports: Mapping[int, int], round_trip_s: float) -> Iterator[None]:
    """Forward connections from each port to its target port. A receiver that stops reading blocks the whole relay."""
    with ExitStack() as stack:
        targets = {stack.enter_context(socket.create_server((HOST, port))): to for port, to in ports.items()}
        stop = threading.Event()
        thread = threading.Thread(target=_relay, args=(targets, round_trip_s / 2, stop))
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield


def _relay(targets: Mapping[socket.socket, int], delay_s: float, stop: threading.Event) -> None:
    """Forward data with a delay until `stop` is set.

    This uses `select`, because epoll and asyncio round their timeouts up to milliseconds.
    """
    partners: dict[socket.socket, socket.socket] = {}
    delayed: deque[tuple[float, socket.socket, bytes]] = deque()
    while not stop.is_set():
        wait_s = max(0.0, delayed[0][0] - time.monotonic()) if delayed else STOP_S
        for ready in select.select([*targets, *partners], [], [], wait_s)[0]:
            if ready in targets:
                partners |= _connect(ready.accept()[0], targets[ready])
                continue
            data = b""
            with suppress(ConnectionError):
                data = ready.recv(1 << 16)
            delayed.append((time.monotonic() + delay_s, partners[ready], data))
            if not data:
                del partners[ready]
        while delayed and delayed[0][0] <= time.monotonic():
            _due, receiver, data = delayed.popleft()
            if data:
                with suppress(OSError):  # the receiver has disconnected; the sender will be closed too
                    receiver.sendall(data)
            else:
                partners.pop(receiver, receiver).close()
                receiver.close()
    for each in partners:
        each.close()


def _connect(caller: socket.socket, port: int) -> dict[socket.socket, socket.socket]:
    try:
        called = socket.create_connection((HOST, port))
    except ConnectionError:
        caller.close()
        return {}
    for each in (caller, called):
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return {caller: called, called: caller}
