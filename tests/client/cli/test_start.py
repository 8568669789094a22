"""How little is imported to ask a node: that is most of the time that a command takes."""

from __future__ import annotations

import json
import subprocess
import sys

from raftkv_transport_http_falcon.commands import COMMANDS

from raftkv_server.cli.errors import ExitCode
from tests.support.commands import run_here

ARGUMENTS = {
    "get": ["a"],
    "put": ["a", "1"],
    "delete": ["a"],
    "cp": ["a", "b"],
    "mv": ["a", "b"],
    "incr": ["a"],
    "history": ["a"],
    "revert": ["a", "--to", "1"],
    "watch": ["a"],
    "lock": ["a"],
    "elect": ["a"],
    "lease": ["a", "1", "true"],
    "role": ["list"],
    "token": ["list"],
    "quota": ["list"],
    "settings": ["tick_ms=100"],
}
SLOW = {"asyncio", "concurrent", "email", "http", "logging", "ssl", "xml"}
"""Of the standard library: each takes longer than the client."""
OURS = {"raftkv_client", "raftkv_core", "raftkv_server", "raftkv_transport_http_falcon"}
NEEDED = {
    *(f"raftkv_core{name}" for name in ("", "._moved", "._util", "._util.suggest", "._version", ".errors")),
    *(f"raftkv_server{name}" for name in ("", ".cli", ".cli.errors", ".cli.lazy", ".cli.root")),
}
TYPER = {"typer", "click", "typing_extensions", "annotated_doc", "shellingham", "colorama"}


def test_asking_a_node_imports_the_client_and_typer() -> None:
    """No command imports plugins, engines, msgspec or rich."""
    words = [[name, *ARGUMENTS.get(name, []), "--url", "http://127.0.0.1:1"] for name, _load, _help in COMMANDS]
    code = (
        "import json, sys; before = set(sys.modules); from raftkv_server.cli import main\n"
        f"codes = [main(words) for words in {words}]\n"
        "print(json.dumps([codes, sorted(set(sys.modules) - before)]))"
    )
    done = subprocess.run([sys.executable, "-c", code], input="", capture_output=True, text=True, check=True)
    codes, imported = json.loads(done.stdout)
    assert codes == [ExitCode.NOT_APPLIED] * len(COMMANDS), done.stderr
    roots = {name.partition(".")[0] for name in imported}
    assert roots & SLOW == set()
    assert roots - sys.stdlib_module_names <= OURS | TYPER
    assert {name for name in imported if name.startswith(("raftkv_core", "raftkv_server"))} <= NEEDED


def test_a_disabled_plugin_has_no_commands() -> None:
    """This also holds on the fast path, which does not search for plugins."""
    result = run_here("get", "a", environ={"RAFTKV_PLUGINS__DISABLED": "http"})
    assert result.returncode == ExitCode.CONFIGURATION
    assert b"by [plugins] disabled" in result.stderr
