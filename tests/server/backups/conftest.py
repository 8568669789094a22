"""A state machine in memory, and the store on it that a follower uses."""

import asyncio
import inspect

import pytest

from tests.server.backups.following import DrivenStore
from tests.server.fsm.harness import Node, Storages


@pytest.fixture
def node(tmp_path):
    with Node(Storages("memory", tmp_path)) as made:
        made.begin()
        yield made


@pytest.fixture
def store(node):
    return DrivenStore(node)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Run the coroutine functions of this folder."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    asyncio.run(
        pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters})
    )
    return True
