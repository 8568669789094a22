"""The contract of services as a test suite. It runs yours on the real state machine, in memory.

from raftkv_testing.service import ServiceContract

class TestMine(ServiceContract):
    plugin = MINE                                  # the ServicePlugin that is registered
    settings = {"interval_s": 0.01}                # the table [service.mine]

    def arrange(self, store):                      # optional; called before each run
        store.put(b"jobs/1", b"waiting")

    def has_worked(self, store):
        return store.value(b"jobs/1") == b"done"
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, ClassVar, Final, get_args, get_type_hints

from raftkv_core.errors import RequestError, Unavailable
from raftkv_core.hookspecs import ServicePlugin
from raftkv_core.values import Finding
from raftkv_testing.extension_kit import ExtensionKit
from raftkv_testing.in_memory_store import MachineStore

__all__ = ["ServiceContract"]

_REQUESTS_PER_ITERATION_MAX: Final = 10_000


class _BusyLoop(BaseException):
    """Aborts a busy-looping service. It is a BaseException, so that `except Exception` does not catch it."""


class _BusyLoopDetectingStore(MachineStore):
    """A store that aborts a service which retries failed requests without backoff."""

    _failures = 0

    async def _enter(self, what: str, **options: Any) -> None:
        """Count the requests that fail within one iteration of the event loop, and abort if there are too many."""
        if self.error is not None:
            if not self._failures:
                asyncio.get_running_loop().call_soon(setattr, self, "_failures", 0)
            self._failures += 1
            if self._failures > _REQUESTS_PER_ITERATION_MAX:
                raise _BusyLoop
        await super()._enter(what, **options)


class ServiceContract(ExtensionKit):
    """The contract tests for a service plugin. Set `plugin` and `settings`, and implement `has_worked`."""

    plugin: ClassVar[ServicePlugin]

    def arrange(self, store: MachineStore) -> None:
        """Give the service something to do, so that `has_worked` is false."""

    def has_worked(self, store: MachineStore) -> bool:
        """Return whether the service has done its job. `store.metrics` and `store.findings` hold its reports."""
        raise NotImplementedError

    def test_it_works_and_stops_when_cancelled(self) -> None:
        """The service keeps running after its job, and leaves no task behind when cancelled."""

        async def scenario() -> None:
            await self._work(MachineStore())

        self.run(scenario())

    def test_it_works_again_after_a_restart(self) -> None:
        """A restarted service works with the data that its previous run left in the store."""

        async def scenario() -> None:
            store = MachineStore()
            await self._work(store)
            store.metrics.clear()
            store.findings.clear()
            await self._work(store)

        self.run(scenario())

    def test_it_works_beside_itself(self) -> None:
        """Two instances work concurrently, as on several nodes or, with `leader_only`, during a leader change."""

        async def scenario() -> None:
            await self._work(MachineStore(), count=2)

        self.run(scenario())

    def test_it_waits_or_raises_while_the_store_is_away(self) -> None:
        """While the store is unavailable, the service either raises, or backs off and resumes once the store is
        back.
        """

        async def scenario() -> None:
            store = _BusyLoopDetectingStore()
            self.arrange(store)
            store.error = Unavailable("no leader")
            task = self._start(store)
            await self.until(lambda: store.asked or task.done() or self.has_worked(store), "a request")
            store.error = None
            await self.until(lambda: task.done() or self.has_worked(store), "its job, after the store was back")

            error = task.exception() if task.done() else None
            assert not isinstance(error, _BusyLoop), "retries need a backoff"
            if not isinstance(error, RequestError):
                await self._stop([task])

        self.run(scenario())

    def test_it_publishes_under_its_own_name(self) -> None:
        """Metrics and findings use the service's name, which RaftKV clears at its stop, and have valid values."""

        async def scenario() -> None:
            store = MachineStore()
            await self._work(store)
            assert {*store.metrics, *store.findings} <= {self.plugin.name}, "the service publishes under another name"
            figures: Mapping[str, object] = store.metrics.get(self.plugin.name, {})
            assert all(isinstance(each, int | float) for each in figures.values()), f"non-numeric metric: {figures}"
            for finding in store.findings.get(self.plugin.name, ()):
                assert finding.severity in get_args(get_type_hints(Finding)["severity"]), f"bad severity: {finding}"

        self.run(scenario())

    def _start(self, store: MachineStore) -> asyncio.Task[None]:
        service, settings = self.load()
        task: asyncio.Task[None] = asyncio.ensure_future(service(store, settings))
        return task

    async def _work(self, store: MachineStore, count: int = 1) -> None:
        """Run `count` instances of the service until its job is done, then stop them."""
        self.arrange(store)
        assert not self.has_worked(store), "has_worked is true before the service has run"
        tasks = [self._start(store) for _each in range(count)]
        await self.until(lambda: any(task.done() for task in tasks) or self.has_worked(store), "its job")
        await self._stop(tasks)

    async def _stop(self, tasks: list[asyncio.Task[None]]) -> None:
        """Check that the service's tasks are still running, and cancel them."""
        for task in tasks:
            if task.done():
                task.result()
                raise AssertionError("the service returned; it must run until it is cancelled")
        await self.cancel(tasks)
