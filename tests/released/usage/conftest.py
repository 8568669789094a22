"""Fixtures of the usage programs. They use only the public API, so that they also run on a release."""

from __future__ import annotations

import asyncio
import inspect
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from itertools import count

import pytest

from raftkv_client import AsyncClient, Client

TTL_S = 600
PATIENCE_S = 60
NUMBERS = count()


class Store:
    """Makes the lock objects of one program, all with the same name, and inspects their claims."""

    def __init__(self, db):
        self.db, self.async_db, self.name = db, AsyncClient("memory:"), f"program-{next(NUMBERS)}"

    def lock(self, wait=PATIENCE_S, **options):
        return self.db.lock(self.name, ttl=TTL_S, wait=wait, **options)

    def async_lock(self):
        return self.async_db.lock(self.name, ttl=TTL_S, wait=PATIENCE_S)

    def semaphore(self, holders):
        return self.db.semaphore(self.name, holders, ttl=TTL_S, wait=PATIENCE_S)

    def list_claims(self):
        return [entry for kind in ("locks", "semaphores") for entry in self.db.range(f"{kind}/{self.name}/")]

    def can_write(self, lock):
        return self.db.txn([lock.fence]).succeeded

    def expire(self, held):
        assert self.db.delete(f"locks/{self.name}/{held.lease}")


class Worker(ThreadPoolExecutor):
    """One pooled thread."""

    def __init__(self):
        super().__init__(1)
        Context().run(self.submit, int)  # start it now, so that it inherits no context on any Python

    def run(self, function, *arguments):
        return self.submit(function, *arguments).result()

    def run_for_task(self, function, *arguments):
        return asyncio.get_running_loop().run_in_executor(self, function, *arguments)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Run an `async def` program on an event loop of its own."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}

    async def main():
        async with arguments["store"].async_db:
            await pyfuncitem.obj(**arguments)

    asyncio.run(main())
    return True


@pytest.fixture(scope="module")
def db():
    with Client("memory:", timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
def store(db):
    """Fails a program that leaves its lock held."""
    made = Store(db)
    yield made
    assert made.list_claims() == []


@pytest.fixture
def first():
    with Worker() as worker:
        yield worker


@pytest.fixture
def second():
    with Worker() as worker:
        yield worker


@pytest.fixture
def run_script(tmp_path):
    """Runs source code in a new process, and returns all its output."""

    def run(source, *arguments):
        command = [sys.executable, "-c", inspect.cleandoc(source), *arguments]
        return subprocess.check_output(command, cwd=tmp_path, stderr=subprocess.STDOUT, text=True, timeout=PATIENCE_S)

    return run
