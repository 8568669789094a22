"""The node process of a `LocalCluster`, whose lease clock a test can advance.

Only the nodes of a `LocalCluster` run this module, in place of `raftkv_server.node`. It adds a listener on loopback,
whose port is in the node's data directory. A real node has no such listener, and refuses ticks from all callers.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from raftkv_core import commands
from raftkv_core.commands.cluster_settings import SETTINGS
from raftkv_core.errors import RequestError
from raftkv_core.limits import COMMAND_KEYS_MAX
from raftkv_server.fsm.leases import effective_ttl_ms
from raftkv_server.node.assembly import Assembly
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.node.writes.lease_clock_jump import advance_lease_clock
from raftkv_testing.clock_requests import DONE, NOT_LEADER, PORT_FILE

__all__ = ["listen_for_clock_requests"]

_REQUEST_BYTES_MAX: Final = 16 << 20
_LISTENERS: Final[set[asyncio.Task[None]]] = set()


async def listen_for_clock_requests(runtime: NodeRuntime, data_directory: Path) -> None:
    """Serve the requests of `clock_requests.advance` for as long as the event loop runs."""
    server = await asyncio.start_server(partial(_serve_request, runtime), "127.0.0.1", 0, limit=_REQUEST_BYTES_MAX)
    (data_directory / PORT_FILE).write_text(str(server.sockets[0].getsockname()[1]))
    # The node cancels all tasks when it stops, which closes the listener.
    _LISTENERS.add(asyncio.create_task(server.serve_forever()))


async def _serve_request(runtime: NodeRuntime, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        milliseconds, *held_leases = (await reader.readline()).split()
        if not runtime.ready or runtime.parts.engine.status().role != "leader":
            writer.write(NOT_LEADER.encode())
            return
        try:
            await _advance_clock(runtime.parts, int(milliseconds), [int(lease, 16) for lease in held_leases])
            await _revoke_expired_leases(runtime.parts)
        except RequestError as error:
            writer.write(str(error).encode())
        else:
            writer.write(DONE.encode())


async def _advance_clock(parts: Assembly, milliseconds: int, held_leases: Sequence[int]) -> None:
    """Advance the clock. Each entry also renews `held_leases`, before the node can notice that they are due."""
    machine = parts.machine
    starts = range(0, len(held_leases), COMMAND_KEYS_MAX)
    renewals = [commands.lease_keepalive(held_leases[first : first + COMMAND_KEYS_MAX]) for first in starts]
    term = parts.engine.status().term
    # Every lease lasts a little longer than its TTL, in case the clock runs fast.
    goal_ms = machine.state.clock_ms + effective_ttl_ms(milliseconds)
    while machine.state.clock_ms < goal_ms:
        step_ms = max(goal_ms - machine.state.clock_ms, SETTINGS["tick_ms"].minimum)
        has_advanced = await advance_lease_clock(
            machine, parts.proposer, parts.state.env.clock, term, step_ms, then=renewals
        )
        if not has_advanced:
            raise RequestError("the leader has changed while the clock advanced")


async def _revoke_expired_leases(parts: Assembly) -> None:
    """Revoke the leases whose time is over, which the node itself would keep for one more tick."""
    first = 1
    while leases := (await parts.store.leases(first, limit=COMMAND_KEYS_MAX))[0]:
        expired = (each.lease for each in leases if not each.left_ms)
        await asyncio.gather(*(parts.store.propose(commands.lease_revoke(lease)) for lease in expired))
        first = leases[-1].lease + 1


class _AdjustableRuntime(NodeRuntime):
    async def start(self, on_waiting: Callable[[], None] = lambda: None) -> None:
        # The listener comes first, because clients can see the node as ready before its start has returned.
        await listen_for_clock_requests(self, self._env.data.path)
        await super().start(on_waiting)


if __name__ == "__main__":
    from raftkv_server.node.__main__ import main

    sys.exit(main(Path(sys.argv[1]), _AdjustableRuntime))
