"""A stand-in for the node, to which a transport's processes connect with `raftkv_server.frontend.worker.connect()`: a
real node socket, with a `MachineStore` in place of proposer, consensus and log."""

from __future__ import annotations

import asyncio
import fcntl
import sys
import termios
from collections.abc import Callable, Sequence
from typing import Any, cast

import structlog

from raftkv_core.errors import RequestError
from raftkv_server.ipc.calls import Calls
from raftkv_server.node.ipc_server import NodeServer, Services
from raftkv_server.node.reads.watch_registry import WatchRegistry
from raftkv_server.node.writes.batches import Batch, Sink
from raftkv_server.reads.revision_notifier import RevisionNotifier
from raftkv_testing.in_memory_store import MachineStore

__all__ = ["StandInNode"]


class _Admission:
    """Passes commands from the node socket to the store."""

    waiting_commands = 0
    """Always 0, because every outcome is sent at once."""

    def __init__(self, store: MachineStore, die: Callable[[], None]) -> None:
        self._store = store
        self._die = die
        self._tasks: set[asyncio.Task[None]] = set()

    def propose(self, sink: Sink, token: int, commands: Sequence[bytes], deadline: float) -> None:
        for number, command in enumerate(commands, token):
            task = asyncio.get_running_loop().create_task(self._run(Batch(sink, number, [command], deadline)))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _run(self, batch: Batch) -> None:
        """Propose the batch's only command to the store, and send the outcome or the error to the worker."""
        try:
            outcome = await self._store.propose(batch.commands[0])
        except RequestError as error:
            batch.sink.failed(batch, error)
        except Exception:  # noqa: BLE001 - any other exception counts as the death of the node
            self._die()
        else:
            batch.sink.resolved(batch, [outcome])


class _Barrier:
    """A stub read barrier that never makes a read wait, because this store's applied entries are visible at once."""

    def __init__(self, store: MachineStore) -> None:
        self._store = store

    def join(self, _level: str, _timeout_s: float) -> asyncio.Future[int]:
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        future.set_result(self._store.index)
        return future


class StandInNode:
    """A fake node that serves a `MachineStore` to a transport's worker processes over a real node socket."""

    def __init__(self, store: MachineStore) -> None:
        admission = cast(Any, _Admission(store, self._die))
        notifier = RevisionNotifier(store.revision)
        watched = WatchRegistry(store.revision, lambda: store.revision, lambda: None)
        self._server = NodeServer(
            Services(
                node_id="node1",
                admission=admission,
                proposer=admission,
                barrier=cast(Any, _Barrier(store)),
                notifier=notifier,
                watched=watched,
                calls=Calls(store),
                begin_snapshot=store.backup,
                worker_gone=lambda: None,
                user_changes=store.applied_user_changes,
                logger=structlog.wrap_logger(None, processors=[_drop]),
            )
        )
        self._server.publish_visible(store.index, 1, 1)
        store.on_moved.append(lambda: self._server.publish_visible(store.index, 1, 1))
        self._server.publish_standing(store.standing())
        store.on_moved.append(lambda: self._server.publish_standing(store.standing()))
        store.on_moved.append(lambda: self._server.publish_leader_state(store.leader_monitor().state))
        store.on_moved.append(lambda: notifier.announce(store.revision))
        # The changed keys are unknown.
        store.on_moved.append(lambda: watched.notify_visible(store.revision, is_store_replaced=True))
        self._before_death = 0
        self.start = self._server.start
        self.close = self._server.close

    def _die(self) -> None:
        """Close all connections, which looks like a dead node to workers."""
        self._before_death = max(self._before_death, len(self._server.connections))
        for connection in list(self._server.connections):
            connection.abort()

    def is_found(self) -> bool:
        """Return whether as many worker connections are ready again as before the simulated node crash."""
        return sum(map(_is_worker_ready, self._server.connections)) >= self._before_death


def _is_worker_ready(connection: Any) -> bool:
    """Return whether the worker has completed its handshake and has read everything.

    Before that, it reports the node as unavailable.
    """
    transport = connection._transport
    if not connection.is_handshake_done or transport is None or transport.is_closing():
        return False
    unread = fcntl.ioctl(connection.descriptor, termios.TIOCOUTQ, b"\0\0\0\0")
    return int.from_bytes(unread, sys.byteorder) == 0


def _drop(*_line: Any) -> Any:
    raise structlog.DropEvent
