"""Writes every command with its options into the built site, from the command line itself."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

import typer.main

from raftkv_server.cli.root import app

__all__ = ["reference"]


def reference() -> str:
    """Return a section for each installed command, including those in groups."""
    root: Any = typer.main.get_command(app)
    context = root.make_context("raftkv", [], resilient_parsing=True)
    found = (
        each
        for name in root.list_commands(context)
        for each in _contexts(root.get_command(context, name), name, context)
    )
    return "\n\n".join(map(_section, found))


def _contexts(command: Any, name: str, parent: Any) -> Iterator[Any]:
    context = command.make_context(name, [], parent=parent, resilient_parsing=True)
    real = context.command
    is_group = hasattr(real, "commands")
    if not is_group or real.invoke_without_command:
        yield context
    for each in real.list_commands(context) if is_group else ():
        yield from _contexts(real.get_command(context, each), each, context)


def _section(context: Any) -> str:
    """Return the section of one command: usage, help, and a table of its arguments and options."""
    command = context.command
    arguments = [_usage(param, context) for param in command.params if param.param_type_name == "argument"]
    rows = [_row(param, context) for param in command.params if not param.is_eager]
    lines = [f"### `{context.command_path}`", "", "```text"]
    lines += [" ".join([context.command_path, *(["[OPTIONS]"] if len(rows) > len(arguments) else []), *arguments])]
    lines += ["```", "", inspect.cleandoc(command.help or "")]
    if rows:
        lines += ["", "| argument or option | default | meaning |", "|---|---|---|", *rows]
    return "\n".join(lines)


def _usage(param: Any, context: Any) -> str:
    return _name(param, context) if param.required else f"[{_name(param, context)}]"


def _name(param: Any, context: Any) -> str:
    if param.param_type_name == "argument":
        return str(param.metavar or param.name.upper())
    names = ", ".join([*param.opts, *param.secondary_opts])
    return (
        names if param.is_flag else f"{names} {_value(param.get_help_record(context)[0].removeprefix(names).lower())}"
    )


def _value(shown: str) -> str:
    """The placeholder for a value, from the type that this typer prints."""
    if "duration" in shown:
        return "DURATION"
    if "int" in shown or "float" in shown:
        return "NUMBER"
    return "PATH" if "path" in shown else "TEXT"


def _row(param: Any, context: Any) -> str:
    default = "" if param.default is None or param.default is False or param.default == "" else f"`{param.default}`"
    meaning = param.help.replace("|", "\\|")
    if param.envvar:
        variables = [param.envvar] if isinstance(param.envvar, str) else param.envvar
        meaning += f" Environment: {', '.join(f'`{each}`' for each in variables)}."
    return f"| `{_name(param, context)}` | {'required' if param.required else default} | {meaning} |"
