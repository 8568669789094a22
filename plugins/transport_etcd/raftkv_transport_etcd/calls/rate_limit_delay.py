"""Delays a rate-limited call instead of rejecting it.

etcd clients never retry "too many requests", so a rejection would fail a lock waiter just as it acquires the lock. A
client cancels a delayed call at its own deadline.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv_server.auth import RateLimited
from raftkv_transport_etcd.connections.exchange import Exchange

__all__ = ["delay"]

DELAYED_MAX: Final = 256
"""The maximum number of delayed calls per user and worker."""
BODY_BYTES_MAX: Final = 16 << 10
READ_S_MAX: Final = 120.0
WRITE_S_MAX: Final = 10.0
"""The longest delay of a write. It must not be applied long after a partitioned client has given up."""
PAUSE_S_MIN: Final = 0.05
PAUSE_S_MAX: Final = 1.0
"""The longest single sleep, so that a delayed call soon notices a raised limit or a shutdown."""


async def delay(exchange: Exchange, name: str, refusal: RateLimited) -> None:
    """Sleep until a rate-limited call may be retried, or reject it if it cannot be delayed."""
    worker = exchange.worker
    now = exchange.worker.loop.time()
    if exchange.delayed_until is None:
        exchange.delayed_until = now + (WRITE_S_MAX if exchange.route.is_write else READ_S_MAX)

    is_delayable = exchange.head.is_grpc and not exchange.has_begun and len(exchange.body) <= BODY_BYTES_MAX
    has_time = now + refusal.retry_after_s < exchange.delayed_until and not worker.is_stopping
    if is_delayable and has_time and worker.delayed[name] < DELAYED_MAX:
        worker.delayed[name] += 1
        try:
            await asyncio.sleep(min(max(PAUSE_S_MIN, refusal.retry_after_s), PAUSE_S_MAX))
        finally:
            worker.delayed[name] -= 1
    else:
        exchange.free_body()
        await asyncio.sleep(refusal.hold_s)
        exchange.route.refuse(exchange, refusal)
