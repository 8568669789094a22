"""Keeps the modules of releases up to 0.1.3 importable under their old paths, as the same objects."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

__all__ = ["MOVED", "Finder"]

_BY_PACKAGE = {
    "raftkv_client.connections": """
        addresses async_pool attempts diagnosis nodes places=semaphore sockets transfers turns=idempotency wire""",
    "raftkv_client.steps": "batches bulk following=mirror history holding=leases keeping=keepalive operations",
    "raftkv_client.cli.keyspace": "bulk delete history keys ls streaming syncing watch",
    "raftkv_client.cli.locks": "hold lease reaper running",
    "raftkv_client.cli.cluster": """
        compact doctor member_commands=members rules settings status surveying tokens upgrade""",
}
"""The modules that moved into each subpackage, as `name` or `old_name=new_name`."""

MOVED = {
    f"{package.rpartition('.')[0]}.{names.partition('=')[0]}": f"{package}.{names.rpartition('=')[2]}"
    for package, modules in _BY_PACKAGE.items()
    for names in modules.split()
}
"""Maps each old module path to its current path."""


class Finder:
    """An import hook on `sys.meta_path` that resolves old module paths to the moved modules."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]  # importing Loader is slow

    def create_module(self, _spec: ModuleSpec) -> None:
        """Return None, so that Python creates the module in the default way."""

    def exec_module(self, module: ModuleType) -> None:
        home = sys.modules[module.__name__] = import_module(MOVED[module.__name__])
        vars(module)["__getattr__"] = lambda name: getattr(home, name)  # for a thread that waited for this import
