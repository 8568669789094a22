"""A command: `raftkv count PREFIX`."""

import typer

from raftkv_client.cli.plugins import Connect, client_command
from raftkv_core import CommandPlugin, Register, hookimpl


@client_command
def count(connect: Connect, prefix: str) -> None:
    """Count the keys that begin with PREFIX."""
    with connect() as db:
        typer.echo(sum(1 for _entry in db.range(prefix)))


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    register(CommandPlugin("count", "raftkv_count:count", "Count keys."))
