"""Runs asyncio tasks that are cancelled together, since Python 3.10 has no `TaskGroup`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

__all__ = ["race"]


async def race(*jobs: Awaitable[object]) -> None:
    """Run until one job ends, then cancel the others and wait for them. Raises the error of any job."""
    tasks = [asyncio.ensure_future(job) for job in jobs]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()
