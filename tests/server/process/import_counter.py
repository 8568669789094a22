"""A plugin that reports each time it is imported."""

from __future__ import annotations

COUNTS_IMPORTS = """
from threading import Event, Thread
from raftkv_core import CommandPlugin, hookimpl

print("imported", flush=True)

@hookimpl
def raftkv_register_commands(register):
    register(CommandPlugin(name="counts", load="counts_imports:app", help=""))
"""
