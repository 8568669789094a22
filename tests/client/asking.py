"""Sends one request with each kind of client."""

from __future__ import annotations

import asyncio

import uvloop

from raftkv_client import AsyncClient, Client

FOR_EVER_S = 1e6
"""A timeout that no test reaches, because these errors must come at once."""


def ask(url: str) -> None:
    with Client(url, timeout=FOR_EVER_S) as db:
        db.put("a", "1")


async def put(url: str) -> None:
    async with AsyncClient(url, timeout=FOR_EVER_S) as db:
        await db.put("a", "1")


def ask_from_asyncio(url: str) -> None:
    asyncio.run(put(url))


def ask_from_uvloop(url: str) -> None:
    uvloop.run(put(url))
