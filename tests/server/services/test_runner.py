"""A service runs while its node qualifies, and its failure becomes a finding."""

import asyncio

import pytest

from raftkv_core import ConfigError, ServicePlugin
from raftkv_core.errors import Unavailable
from raftkv_core.values import Finding
from raftkv_server.services import runner
from raftkv_testing.in_memory_store import MachineStore
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(runner, "POLL_INTERVAL_S", 0.001)


class Run:
    """A runner on a store in memory. Its service notes what happens to it."""

    def __init__(self, service=None, *, leader_only=False, **facts):
        self.store, self.stop, self.events = MachineStore(), asyncio.Event(), []
        self.store.facts.update(facts)
        plugin = ServicePlugin("mine", "a:b", leader_only=leader_only)
        self.runner = runner.ServiceRunner(self.store, plugin, "settings", lambda: service or self.service)
        self.task = asyncio.ensure_future(self.runner.run(self.stop, lambda: self.events.append("ending")))

    async def service(self, _store, settings):
        self.events.append(settings)
        try:
            await asyncio.Event().wait()
        finally:
            self.events.append("cancelled")

    async def polled(self):
        """Return after the runner has asked for the status a few more times."""
        count = len(self.store.asked)
        await until(lambda: len(self.store.asked) > count + 3)


def run(scenario):
    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_service_starts_on_a_ready_follower_and_stops_with_the_node():
    """It goes on while the node is down."""

    async def scenario():
        mine = Run(role="follower", ready=False)
        await mine.polled()
        assert mine.events == []
        mine.store.facts["ready"] = True
        await until(lambda: mine.events)
        mine.store.error = Unavailable("down")
        await asyncio.sleep(10 * runner.POLL_INTERVAL_S)
        assert mine.events == ["settings"]
        mine.stop.set()
        assert (await mine.task, mine.events) == (True, ["settings", "ending", "cancelled"])

    run(scenario)


@pytest.mark.parametrize("loss", ["election", "crash"])
def test_leader_only_service_runs_only_while_the_node_is_leader(loss):
    """A follower shows nothing of its time as leader, and losing the leadership is no failure."""

    async def scenario():
        mine = Run(leader_only=True, role="follower")
        mine.store.metrics["mine"], mine.store.findings["mine"] = {"age": 1}, [Finding("old", "note", "", "")]
        await mine.polled()
        assert (mine.events, mine.store.metrics, mine.store.findings) == ([], {"mine": {}}, {"mine": []})
        mine.store.facts["role"] = "leader"
        await until(lambda: mine.events)
        mine.store.facts["ready"] = False
        await mine.polled()
        if loss == "crash":
            mine.store.error = Unavailable("down")
        else:
            mine.store.facts["role"] = "follower"
        assert (await mine.task, mine.events) == (True, ["settings", "ending", "cancelled"])
        assert mine.store.findings == {"mine": []}

    run(scenario)


@pytest.mark.parametrize(
    ("error", "how"),
    [
        (ConfigError("no bucket"), "failed: no bucket"),
        (OSError("https://user:password@host"), "failed with OSError"),
        (None, "exited unexpectedly"),
    ],
)
def test_service_failure_is_reported_as_a_health_finding(error, how):
    """The finding quotes only errors that were written for people."""

    async def service(_store, _settings):
        if error:
            raise error

    async def scenario():
        mine = Run(service)
        assert await mine.task is False
        [finding] = mine.store.findings["mine.process"]
        assert finding[:3] == ("service_failed", "warning", f"the service mine {how}")

    run(scenario)


def test_finding_clears_once_the_service_is_stable(monkeypatch):
    """The next process withdraws it."""
    monkeypatch.setattr(runner, "RECOVERED_S", 0.0)

    async def scenario():
        mine = Run()
        await mine.runner.report("ended with SIGKILL")
        assert mine.store.findings["mine.process"]
        await until(lambda: not mine.store.findings["mine.process"])
        mine.stop.set()
        await mine.task

    run(scenario)
