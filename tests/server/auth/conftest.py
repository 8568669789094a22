"""Two teams on one state machine, behind a listener that asks for names."""

import asyncio
import inspect

import pytest

from raftkv_server.auth import Access, Administration
from raftkv_testing.in_memory_store import MachineStore


class Teams:
    """`red` may write `red/*` and its locks, and read `config/*`; `blue` may write `blue/*` and its locks."""

    async def __aenter__(self):
        self.store = MachineStore()
        self.access = Access(self.store)
        await self.access.start()
        self.door = self.access.door(names=True)
        self.names = Administration(self.store)
        self.tokens = {}
        self.red = await self.add("red", write=["red/*", "locks/red*"], read=["config/*"])
        self.blue = await self.add("blue", write=["blue/*", "locks/blue*"])
        self.store.reset()
        return self

    async def __aexit__(self, *_error):
        await self.access.close()

    async def add(self, name, **rights):
        self.tokens[name] = (await self.names.add(name, **rights))["token"].encode()
        return self.door.enter(self.tokens[name])


@pytest.fixture(autouse=True)
def patient_names(monkeypatch):
    """Extend the short waits after which the product goes on without the newest names."""
    for wait in (
        "authenticator.START_TIMEOUT_S",
        "administration.ADD_TIMEOUT_S",
        "authorized_store.NEW_RIGHTS_TIMEOUT_S",
    ):
        monkeypatch.setattr(f"raftkv_server.auth.{wait}", 60.0)


@pytest.fixture
def teams():
    return Teams()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Run the coroutine functions of this folder, with `teams` entered if they ask for it."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}

    async def run():
        async with arguments.get("teams") or asyncio.Lock():
            await pyfuncitem.obj(**arguments)

    asyncio.run(asyncio.wait_for(run(), 120))
    return True
