"""`raftkv plugins`: list the installed plugins, their capabilities and their errors, or create a new one."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from raftkv_core.errors import ConfigError, PluginError
from raftkv_core.hookspecs import ConsensusPlugin, StoragePlugin
from raftkv_core.registry import PluginRow, Registry
from raftkv_server.cli.lazy import installed_plugins

__all__ = ["app"]

app = typer.Typer(add_completion=False)

_JSON_KEYS = ("kind", "name", "distribution", "version", "capabilities", "status", "reason", "summary")
"""The keys of each plugin in JSON."""
_COLOURS = {"ok": "green", "disabled": "yellow", "incomplete": "yellow"}


@app.callback(invoke_without_command=True)
def plugins(
    context: typer.Context,
    as_json: Annotated[bool, typer.Option("--json", help="A JSON list, for programs.")] = False,
    config: Annotated[
        Path | None, typer.Option("--config", help="Apply `[plugins]` of this configuration file.")
    ] = None,
) -> None:
    """List the installed plugins and their errors.

    Capabilities apply to default settings. An unusable plugin only matters to a configuration that selects it. This
    command does not load engines; `raftkv config check` loads those that a file selects.
    """
    if context.invoked_subcommand:
        # Typer also calls this function before a subcommand, such as `plugins new`.
        if as_json or config:
            raise ConfigError("--json and --config apply only to the list of plugins; leave them out")
        return

    registry = installed_plugins()
    if config is not None:
        from raftkv_core.config.loading import choose_plugins  # noqa: PLC0415

        choose_plugins(config, os.environ, registry)

    rows = [_validate_plugin(row, registry) for row in registry.rows]
    if as_json:
        typer.echo(json.dumps([{name: getattr(row, name) for name in _JSON_KEYS} for row in rows], indent=2))
    else:
        _print_table(rows)


@app.command()
def new(
    kind: Annotated[
        str,
        typer.Argument(
            metavar="KIND", help="storage, consensus, transport, middleware, sign_in, write_check or service."
        ),
    ],
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name that selects it in a configuration.")],
) -> None:
    """Write a project for a plugin of your own into a new folder.

    It has a small plugin that works, its contract tests, a configuration that selects it, and a README.
    """
    from raftkv_server.cli.plugin_project import write_project  # noqa: PLC0415

    folder = write_project(kind.replace("-", "_"), name, Path())
    typer.echo(f"wrote {folder}; install and test it with:")
    typer.echo(f"  pip install -e './{folder}[test]'\n  pytest -x {folder}")


def _validate_plugin(row: PluginRow, registry: Registry) -> PluginRow:
    """Validate a plugin's settings, which is too slow for discovery; return its row, updated on failure.

    A plugin is "broken" if its settings schema is invalid, and "incomplete" if it cannot run with its defaults.
    """
    from raftkv_core.config.loading import settings_of  # noqa: PLC0415

    # Commands have no settings, and the kind "plugin" marks an entry whose real kind is unknown.
    has_settings = row.kind not in {"command", "plugin"}
    if row.status != "ok" or not has_settings:
        return row

    plugin = registry.plugin(row.kind, row.name)
    try:
        # Loading the schema validates it.
        settings_of(plugin)
        if isinstance(plugin, StoragePlugin | ConsensusPlugin):
            _check_defaults(plugin)
    except PluginError as error:
        return replace(row, status="broken", reason=str(error))
    except ConfigError as error:
        return replace(row, status="incomplete", reason=str(error))
    return row


def _check_defaults(plugin: StoragePlugin | ConsensusPlugin) -> None:
    """Run an engine's own check on its default settings, unless some settings have no default."""
    try:
        defaults = plugin.settings()
    except TypeError:
        return
    plugin.check(defaults)


def _print_table(rows: list[PluginRow]) -> None:
    """Print the plugins as a table, and below it the reason for each unusable one."""
    from rich.console import Console  # noqa: PLC0415  (slow to import, and `--json` does not need it)
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    console = Console(highlight=False)
    if console.is_terminal:
        rows = _merge_command_rows(rows)
    else:
        # Programs read piped output, so no row is wrapped or merged there.
        console.width = 1_000

    table = Table(box=None, pad_edge=False)
    for title in ("kind", "name", "distribution", "version", "status", "capabilities"):
        table.add_column(title, overflow="fold")

    problems = []
    for row in rows:
        status = Text(row.status, style=_COLOURS.get(row.status, "red"))
        capabilities = Text(" ".join(row.capabilities) or "-")
        table.add_row(row.kind, Text(row.name), row.distribution, row.version, status, capabilities)
        if row.reason:
            problems.append(f"{row.kind} {row.name} ({row.distribution}): {row.reason}")

    console.print(table)
    if problems:
        console.print()

    for problem in problems:
        console.print(Text(problem), soft_wrap=True)


def _merge_command_rows(rows: list[PluginRow]) -> list[PluginRow]:
    """Shorten the plugin table: list all usable command plugins of one distribution in a single row."""
    working = [row for row in rows if row.kind == "command" and row.status == "ok"]
    names = {
        row.distribution: " ".join(each.name for each in working if each.distribution == row.distribution)
        for row in working
    }
    shown = []
    for row in rows:
        if row not in working:
            shown.append(row)
        elif row.distribution in names:
            shown.append(replace(row, name=names.pop(row.distribution)))

    return shown
