"""Registers the commands that set up clusters."""

from __future__ import annotations

from typing import Final

from raftkv_core.hookspecs import CommandPlugin, Register, hookimpl

__all__ = ["COMMANDS"]

COMMANDS: Final = tuple(
    CommandPlugin(name, f"raftkv_ops.{target}", summary, group="Nodes")
    for name, target, summary in (
        ("up", "up.command:app", "Run a cluster on this machine, to try things out."),
        ("init", "init.command:init", "Write the files of a secure cluster, for its hosts."),
        ("deploy", "deploy.command:deploy", "Roll out a cluster's directory, without an outage."),
        ("begin", "bootstrap.command:begin", "Bootstrap a cluster of nodes that join by themselves."),
    )
)


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    for command in COMMANDS:
        register(command)
