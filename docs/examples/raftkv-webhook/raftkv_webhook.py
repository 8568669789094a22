"""A service that posts the changes of a prefix to a URL, each at least once."""

import asyncio
import json
from urllib.request import Request, urlopen

from msgspec import Struct

from raftkv_core import Change, Register, ServicePlugin, Store, follow, hookimpl


class Settings(Struct, forbid_unknown_fields=True):
    url: str
    prefix: str = ""


def post(url: str, changes: list[Change]) -> None:
    rows = [
        {"revision": each.revision, "key": each.key.decode(errors="replace"), "deleted": each.record is None}
        for each in changes
    ]
    urlopen(Request(url, json.dumps(rows).encode(), {"Content-Type": "application/json"}), timeout=4).close()


async def run(store: Store, settings: Settings) -> None:
    async for changes in follow(store, "webhook", settings.prefix.encode()):
        await asyncio.to_thread(post, settings.url, changes)  # if it raises, the next run posts them again


@hookimpl
def raftkv_register_service(register: Register) -> None:
    register(ServicePlugin("webhook", "raftkv_webhook:run", Settings, leader_only=True))
