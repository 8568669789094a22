"""What a plugin prints at import does not spoil the output of `raftkv`, and is left alone in other programs."""

import json
import subprocess
import sys

import pytest

from tests.support.commands import raftkv

PLUGIN = """
import os
from sys import stdout
from raftkv_core import CommandPlugin, hookimpl

print("banner")
os.write(1, b"native banner\\n")

def greet():
    stdout.write("hello\\n")

@hookimpl
def raftkv_register_commands(register):
    register(CommandPlugin("greet", "noisy:greet"))
"""


@pytest.fixture(autouse=True)
def noisy_plugin(tmp_path, monkeypatch):
    (tmp_path / "noisy.py").write_text(PLUGIN)
    monkeypatch.setenv("RAFTKV_PLUGINS__FILES", str(tmp_path / "noisy.py"))


def test_output_printed_during_plugin_import_goes_to_stderr():
    """Output that a native library writes goes to standard error too."""
    done = raftkv("plugins", "--json")
    assert "greet" in [row["name"] for row in json.loads(done.stdout)]
    assert sorted(done.stderr.splitlines()) == ["banner", "native banner"]


@pytest.mark.long
def test_plugin_command_output_goes_to_stdout():
    """The plugin may have saved `sys.stdout` at import."""
    assert raftkv("greet").stdout == "hello\n"


@pytest.mark.long
def test_plugin_import_output_is_not_redirected_outside_the_cli():
    """A program that loads plugins owns its standard output."""
    program = "from raftkv_core.registry import Registry; Registry.discover().rows"
    printed = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert sorted(printed.splitlines()) == ["banner", "native banner"]
