"""A service that does nothing, so that a run has such a process to stop."""

import asyncio

from raftkv_core import ServicePlugin, hookimpl


async def run(store, settings):
    await asyncio.Event().wait()


@hookimpl
def raftkv_register_service(register):
    register(ServicePlugin("idle", "idle_service:run"))
