"""Every option for a duration takes units, and bare seconds as before."""

from __future__ import annotations

import pytest
import typer
from typer.core import TyperCommand

from raftkv_core.registry import Registry
from raftkv_core.registry.loading import load_object
from raftkv_server.cli.lazy import as_command
from tests.support.commands import said_here

CONTEXT = typer.Context(TyperCommand("any"))


@pytest.fixture(scope="module")
def options():
    """The options of all commands and subcommands."""
    commands = [as_command(load_object(plugin, "")) for plugin in Registry.discover().commands()]
    commands += [each for command in commands for each in getattr(command, "commands", {}).values()]
    return [option for command in commands for option in command.params]


def test_all_duration_options_accept_units(options) -> None:
    """A plain float would be a duration that refuses units."""
    usages = [record[0].lower() for option in options if (record := option.get_help_record(CONTEXT))]
    assert any(" <int" in usage for usage in usages)
    assert [usage for usage in usages if "float" in usage] == []


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("10m", 600), ("1h30m", 5_400), ("1.5s", 1.5), ("500ms", 0.5), ("2 Days", 172_800), ("7", 7), (".5", 0.5)],
)
def test_durations_are_parsed_into_seconds(options, text: str, seconds: float) -> None:
    """Fractions are kept, with a unit and without."""
    parsed = {(each.opts[0], each.process_value(CONTEXT, text)) for each in options if each.metavar == "DURATION"}
    assert parsed == {(flag, seconds) for flag in ("--timeout", "--ttl", "--wait", "--quiet", "--linger")}


@pytest.mark.parametrize(
    ("text", "said"),
    [("10x", "as in 10m"), ("", "as in 10m"), ("-1m", "as in 10m"), ("0s", "at least 0.001 seconds")],
)
def test_bad_duration_is_a_usage_error(text: str, said: str) -> None:
    """The message names the option and what it takes."""
    done = said_here("get", "key", "--url", "memory:", f"--timeout={text}")
    assert done.returncode == 2
    assert "--timeout" in done.stderr
    assert said in done.stderr
