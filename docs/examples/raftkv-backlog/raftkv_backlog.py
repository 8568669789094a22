"""A service: counts the keys below `jobs/`, and warns when there are too many."""

import asyncio

import msgspec

from raftkv_core import Register, ServicePlugin, Store, hookimpl
from raftkv_core.values import Finding


class Settings(msgspec.Struct, forbid_unknown_fields=True):
    jobs_max: int = 1000


async def run(store: Store, settings: Settings) -> None:
    while True:
        jobs = (await store.range(b"jobs/", b"jobs0", limit=1, count=True)).count or 0
        await store.tell_figures("backlog", {"jobs": jobs})
        too_many = Finding("backlog", "warning", f"{jobs} jobs are waiting", "Start more workers")
        await store.tell_findings("backlog", [too_many] if jobs > settings.jobs_max else [])
        await asyncio.sleep(1)


BACKLOG = ServicePlugin("backlog", "raftkv_backlog:run", Settings, leader_only=True)


@hookimpl
def raftkv_register_service(register: Register) -> None:
    register(BACKLOG)
