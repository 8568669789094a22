"""A registry of plugins that are not installed, for tests of configurations and plugins.

    registry = registry_of(StoragePlugin(name="fake", load="my_tests.fake:Fake", capabilities=...))

It contains memory storage, solo consensus and the given descriptors, as if a single distribution had registered them.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

from raftkv_consensus_solo.plugin import raftkv_register_consensus
from raftkv_storage_memory.plugin import raftkv_register_storage

from raftkv_core.hookspecs import Descriptor, Register, hookimpl
from raftkv_core.registry import Registry
from raftkv_core.registry.loading import PluginEntryPoint
from raftkv_server.cli.plugin import raftkv_register_commands

__all__ = ["BUILTIN", "entry_point", "plugin_module", "registry_of"]

_BUILTIN_HOOKS = SimpleNamespace(
    raftkv_register_storage=raftkv_register_storage,
    raftkv_register_consensus=raftkv_register_consensus,
    raftkv_register_commands=raftkv_register_commands,
)
BUILTIN = PluginEntryPoint("builtin", "raftkv", "0", lambda: _BUILTIN_HOOKS)
"""The plugins that need no library: memory storage, solo consensus, and the server's commands."""

_HOOKS = {
    "storage": "raftkv_register_storage",
    "consensus": "raftkv_register_consensus",
    "transport": "raftkv_register_transport",
    "service": "raftkv_register_service",
    "sign_in": "raftkv_register_sign_in",
    "write_check": "raftkv_register_write_check",
    "middleware": "raftkv_register_middleware",
    "command": "raftkv_register_commands",
}


def registry_of(*descriptors: Descriptor) -> Registry:
    """Return a registry with the built-in plugins and `descriptors`."""
    return Registry([BUILTIN, *([entry_point(*descriptors)] if descriptors else [])])


def entry_point(
    *descriptors: Descriptor,
    name: str = "fake",
    distribution: str = "raftkv-fake",
    version: str = "1.0",
    api_version: str = "1",
) -> PluginEntryPoint:
    """Return an entry point whose module registers the descriptors."""
    return PluginEntryPoint(name, distribution, version, lambda: plugin_module(*descriptors), api_version)


def plugin_module(*descriptors: Descriptor) -> SimpleNamespace:
    """Return a plugin's module: a hook for each kind among the descriptors."""
    hooks: dict[str, Callable[[Register], None]] = {}
    for kind, hook in _HOOKS.items():
        own = [descriptor for descriptor in descriptors if descriptor.kind == kind]
        if own:
            hooks[hook] = _hook(own)
    return SimpleNamespace(**hooks)


def _hook(descriptors: list[Descriptor]) -> Callable[[Register], None]:
    def register_all(register: Register) -> None:
        for descriptor in descriptors:
            register(descriptor)

    return hookimpl(register_all)
