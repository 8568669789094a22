"""Shared code of the contract suites for service, authentication and write-validation plugins."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, ClassVar

from raftkv_core.hookspecs import ExtensionPlugin
from raftkv_testing.registry import registry_of

__all__ = ["ExtensionKit"]


class ExtensionKit:
    """Loads the plugin as a node would, and runs scenarios on an event loop."""

    plugin: ClassVar[ExtensionPlugin]
    settings: Mapping[str, Any] = {}
    """The plugin's table in the configuration. A fixture may set it on the instance."""
    deadline_s = 60.0
    """How long a test waits for anything."""

    def load(self) -> tuple[Any, Any]:
        """Validate the settings, and return the loaded plugin implementation with them."""
        registry = registry_of(self.plugin)
        plugin = registry.extension(self.plugin.kind, self.plugin.name)
        settings = registry.settings(plugin, self.settings)
        plugin.check(settings)
        return registry.load(plugin), settings

    def run(self, scenario: Coroutine[Any, Any, None]) -> None:
        asyncio.run(scenario)

    async def until(self, condition: Callable[[], object], what: str) -> None:
        loop = asyncio.get_running_loop()
        end = loop.time() + self.deadline_s
        while not condition():
            assert loop.time() < end, f"waited {self.deadline_s:g} s for {what}"
            await asyncio.sleep(0.002)

    async def cancel(self, tasks: Sequence[asyncio.Task[None]]) -> None:
        """Cancel the plugin's tasks, and check that they end without an error and leave no other task running."""
        for task in tasks:
            task.cancel()
        await self.until(lambda: all(task.done() for task in tasks), "the plugin to stop after cancellation")
        for task in tasks:
            if not task.cancelled():
                task.result()
        await self.until(lambda: len(asyncio.all_tasks()) == 1, "the plugin's tasks to finish")
