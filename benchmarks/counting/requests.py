"""Sends requests one at a time while the clock is stopped, and counts what each of them runs."""

from __future__ import annotations

import asyncio
import select
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.counting.callers import KEY, VALUE, EtcdCaller, HttpCaller
from benchmarks.counting.cluster import start_cluster
from benchmarks.counting.loop import SteppedLoop, settle
from benchmarks.counting.tracer import Tracer
from raftkv_client import Client

__all__ = ["count_requests"]

WARM_UP_REQUESTS: Final = 8
REQUESTS: Final = 16
COMMIT_S: Final = 2.0
"""Simulated time for storage to commit the earlier puts."""


async def count_requests(loop: SteppedLoop, folder: Path, engine: str) -> dict[str, tuple[float, dict[str, float]]]:
    """Return `Tracer.averages` for each kind of request. The Python client is counted with `solo`."""
    addresses = await start_cluster(loop, folder, engine)
    callers: dict[str, HttpCaller | EtcdCaller] = {
        "http": HttpCaller(addresses["http"]),
        "etcd": EtcdCaller(addresses["etcd"]),
    }
    tracers = {}
    for operation in ("put", "get"):
        for port, caller in callers.items():
            await loop.advance(COMMIT_S)
            await _trace_server(caller, operation, WARM_UP_REQUESTS)
            tracers[f"{engine} {port} {operation}"] = await _trace_server(caller, operation, REQUESTS)
    if engine == "solo":
        with ThreadPoolExecutor(1) as thread:
            tracers |= await asyncio.wrap_future(thread.submit(_trace_client, addresses["http"]))
    return {title: tracer.averages(REQUESTS) for title, tracer in tracers.items()}


async def _trace_server(caller: HttpCaller | EtcdCaller, operation: str, requests: int) -> Tracer:
    tracer = Tracer()
    for _ in range(requests):
        caller.send(operation)
        with tracer:
            while not select.select([caller.socket], [], [], 0)[0]:
                await settle()
            await settle()  # followers apply after the response
        caller.check_response()
    return tracer


def _trace_client(address: str) -> dict[str, Tracer]:
    tracers = {}
    with Client(f"http://{address}") as client:
        for operation, send in (("put", partial(client.put, KEY, VALUE)), ("get", partial(client.get, KEY))):
            for _ in range(WARM_UP_REQUESTS):
                send()
            tracer = tracers[f"client {operation}"] = Tracer()
            with tracer:
                for _ in range(REQUESTS):
                    send()
    return tracers
