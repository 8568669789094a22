"""Registers the server's commands, like those of any other plugin."""

from __future__ import annotations

from typing import Final

from raftkv_core.hookspecs import CommandPlugin, Register, hookimpl

__all__ = ["COMMANDS"]

_BY_GROUP: Final = {
    "Nodes": (
        ("serve", "serve:app", "Run one node from its configuration file."),
        ("config", "config:app", "Write, check and show configuration files."),
        ("plugins", "plugins:app", "List the installed plugins, or create your own."),
        ("help", "help:show_help", "Show the options of a command."),
        ("version", "version:version", "Show the version."),
    ),
    "Backup and repair": (
        ("backup", "backup:backup", "Save a running node's data to a file."),
        ("restore", "backup:restore", "Create a data directory from a backup."),
        ("salvage", "salvage:salvage", "Export what is readable from a corrupt store."),
        ("shrink", "shrink:shrink", "Give a stopped node's unused disk space back."),
        ("recover", "recover:recover", "Start a new cluster from one node after losing the majority."),
        ("forget-witness", "forget_witness:forget_witness", "Undo a refusal that a copy of a member caused."),
        ("seal", "seal:seal", "Stop all writes, before changing the consensus engine."),
        ("migrate", "migrate:migrate", "Switch a sealed node to another consensus engine."),
    ),
}

COMMANDS: Final = tuple(
    CommandPlugin(name, f"raftkv_server.cli.{load}", summary, group=group)
    for group, commands in _BY_GROUP.items()
    for name, load, summary in commands
)
"""The server's commands.

The command line reads them directly, so that it works even if no plugin can be loaded. They are also registered, so
that a plugin's command with the same name is reported as a conflict.
"""


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    for command in COMMANDS:
        register(command)
