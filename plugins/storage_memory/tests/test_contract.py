"""The memory engine passes the storage contract."""

from __future__ import annotations

from raftkv_storage_memory import plugin as memory_plugin

from raftkv_core.hookspecs import StoragePlugin
from raftkv_testing.storage import StorageContract


def _registered() -> StoragePlugin:
    found: list[StoragePlugin] = []
    memory_plugin.raftkv_register_storage(found.append)
    return next(plugin for plugin in found if plugin.name == "memory")


class TestContract(StorageContract):
    """The whole storage contract."""

    plugin = _registered()
    long_tests = ("test_it_agrees_with_a_dictionary", "test_long_reads_miss_no_row")
