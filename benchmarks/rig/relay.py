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
        relay = _Relay(stack.enter_context(select.epoll()), targets, round_trip_s / 2)
        thread = threading.Thread(target=relay.run, args=(stop,))
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield


class _Relay:
    """Forwards data with a delay. It shares its cores with the servers under test, so it must be cheap."""

    def __init__(self, poller: select.epoll, targets: Mapping[socket.socket, int], delay_s: float) -> None:
        self._poller = poller
        self._delay_s = delay_s
        self._listeners = {listener.fileno(): (listener, port) for listener, port in targets.items()}
        self._routes: dict[int, tuple[socket.socket, socket.socket]] = {}
        """The sender and the receiver of each direction, by the sender's descriptor."""
        self._delayed: deque[tuple[float, socket.socket, bytes]] = deque()
        for descriptor in self._listeners:
            poller.register(descriptor, select.EPOLLIN)

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            for descriptor, _events in self._wait():
                if descriptor in self._listeners:
                    self._accept(*self._listeners[descriptor])
                else:
                    self._receive(*self._routes[descriptor])
            while self._delayed and self._delayed[0][0] <= time.monotonic():
                _due, receiver, data = self._delayed.popleft()
                self._deliver(receiver, data)
        for sender, _receiver in self._routes.values():
            sender.close()

    def _wait(self) -> list[tuple[int, int]]:
        """Wait for input, or until data is due. epoll alone would round that timeout up to milliseconds."""
        if not self._delayed:
            return self._poller.poll(STOP_S)
        wait_s = max(0.0, self._delayed[0][0] - time.monotonic())
        return self._poller.poll(0) if select.select([self._poller], [], [], wait_s)[0] else []

    def _accept(self, listener: socket.socket, port: int) -> None:
        client, _address = listener.accept()
        try:
            server = socket.create_connection((HOST, port))
        except ConnectionError:
            client.close()
            return
        for sender, receiver in ((client, server), (server, client)):
            sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._routes[sender.fileno()] = sender, receiver
            self._poller.register(sender, select.EPOLLIN)

    def _receive(self, sender: socket.socket, receiver: socket.socket) -> None:
        due = time.monotonic() + self._delay_s
        try:
            data = sender.recv(1 << 16)
        except ConnectionError:
            data = b""
        self._delayed.append((due, receiver, data))
        if not data:
            self._poller.unregister(sender)
            del self._routes[sender.fileno()]
            sender.close()

    def _deliver(self, receiver: socket.socket, data: bytes) -> None:
        with suppress(OSError):  # the receiver has disconnected; the sender will be closed too
            if data:
                receiver.sendall(data)
            else:
                receiver.shutdown(socket.SHUT_RDWR)  # `_receive` then sees its end, and closes it
