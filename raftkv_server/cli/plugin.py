"""Registers the server's commands, like those of any other plugin."""

from __future__ import annotations

from typing import Final

from raftkv_core.hookspecs import CommandPlugin, Register, hookimpl

__all__ = ["COMMANDS"]

COMMANDS: Final = (
    CommandPlugin("up", "raftkv_server.cli.up.command:app", "Run a cluster on this machine, to try things out."),
    CommandPlugin(
        "init", "raftkv_server.cli.init.command:init", "Write the files of a secure cluster, for its hosts."
    ),
    CommandPlugin("serve", "raftkv_server.cli.serve:app", "Run one node from its configuration file."),
    CommandPlugin("config", "raftkv_server.cli.config:app", "Write, check and show configuration files."),
    CommandPlugin("plugins", "raftkv_server.cli.plugins:plugins", "List the installed plugins and their errors."),
    CommandPlugin("backup", "raftkv_server.cli.backup:backup", "Save a running node's data to a file."),
    CommandPlugin("restore", "raftkv_server.cli.backup:restore", "Create a data directory from a backup."),
    CommandPlugin(
        "recover", "raftkv_server.cli.recover:recover", "Start a new cluster from one node after losing the majority."
    ),
    CommandPlugin(
        "seal", "raftkv_server.cli.seal:seal", "Stop all writes, the first step of changing the consensus engine."
    ),
    CommandPlugin(
        "migrate", "raftkv_server.cli.migrate:migrate", "Switch a sealed node to another consensus engine."
    ),
    CommandPlugin("shrink", "raftkv_server.cli.shrink:shrink", "Give a stopped node's unused disk space back."),
    CommandPlugin("version", "raftkv_server.cli.version:version", "Show the version."),
)
"""The command line reads these directly, so that it works even if no plugin can be loaded. They are also registered,
so that a plugin's command with the same name is reported as a conflict."""


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    for command in COMMANDS:
        register(command)
