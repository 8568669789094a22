"""A plugin can be one Python file that the configuration names."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_server.cli import main
from raftkv_testing.deployment import Deployment, wait_for
from raftkv_testing.ports import free_ports
from tests.support.options import section, set_options
from tools.docs.check import ROOT

PLUGIN = """
from raftkv_storage_memory.memory_storage import MemoryStorage
from raftkv_core.hookspecs import CommandPlugin, StoragePlugin, hookimpl

class Mine(MemoryStorage):
    pass

def greet():
    print("hello from a file")

@hookimpl
def raftkv_register_storage(register):
    register(StoragePlugin("mine", "my_plugin:Mine", lambda settings: frozenset()))

@hookimpl
def raftkv_register_commands(register):
    register(CommandPlugin("greet", "my_plugin:greet"))
"""
ROUTE = """
from raftkv_transport_http_falcon.hookspecs import HttpRoute

class Hello:
    def __init__(self, store):
        pass

    async def on_get(self, req, resp):
        resp.text = "hello"

@hookimpl(optionalhook=True)
def raftkv_register_http_routes(register):
    register(HttpRoute("/hello", "my_plugin:Hello"))
"""


@pytest.fixture(autouse=True)
def _forget_the_module() -> Iterator[None]:
    yield
    sys.modules.pop("my_plugin", None)


def configured(folder: Path, text: str, code: str = PLUGIN, name: str = "my_plugin.py") -> Path:
    (folder / name).write_text(code)
    (folder / "raftkv.toml").write_text(text)
    return folder / "raftkv.toml"


@pytest.mark.parametrize("text", ['plugins = ["./my_plugin.py"]', '[plugins]\nfiles = ["my_plugin.py"]'])
def test_single_file_loads_as_a_plugin(text: str, tmp_path: Path) -> None:
    """Its path starts from the configuration's folder, and `load` names it by its own name."""
    registry = Registry.discover()
    file = configured(tmp_path, f'{text}\n[storage]\nuse = "mine"')
    config = load_config(file, environ={}, registry=registry).config
    assert config.plugin_files == [str(tmp_path / "my_plugin.py")]
    assert registry.load(registry.storage(config.storage.name)).__name__ == "Mine"


def test_cli_finds_a_plugin_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`raftkv plugins --config` lists it, and the environment variable brings its own commands."""
    assert main(["plugins", "--json", "--config", str(configured(tmp_path, 'plugins = ["my_plugin.py"]'))]) == 0
    rows = [row for row in json.loads(capsys.readouterr().out) if row["distribution"].endswith("my_plugin.py")]
    assert [(row["name"], row["status"]) for row in rows] == [("mine", "ok"), ("greet", "ok")]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTKV_PLUGINS__FILES", "my_plugin.py")
    assert main(["greet"]) == 0
    assert capsys.readouterr().out == "hello from a file\n"
    assert main(["config", "check", "raftkv.toml"]) == 0  # named twice, it does not conflict with itself


@pytest.mark.parametrize(
    ("name", "code", "reason"),
    [
        ("my_plugin.py", "\n1 / 0", "ZeroDivisionError: division by zero (line 2)"),
        ("my_plugin.py", "\n\ndef", "SyntaxError: invalid syntax (my_plugin.py, line 3)"),
        ("my_plugin.py", "import not_installed", "module 'not_installed' is missing; install it"),
        ("my_plugin.py", "", "the plugin implements no hook; mark one with @hookimpl of raftkv_core.hookspecs"),
        ("json.py", PLUGIN, "the file would shadow the module 'json'"),
        ("my-plugin.py", PLUGIN, "a plugin file needs a module name"),
        ("my_plugin.txt", PLUGIN, "a plugin file needs a module name"),
    ],
    ids=["raises", "syntax", "import", "no hook", "hides", "dash", "suffix"],
)
def test_broken_plugin_file_raises_a_config_error_with_its_location(
    name: str, code: str, reason: str, tmp_path: Path
) -> None:
    """The error names the configuration's line, the file and the fault."""
    file = configured(tmp_path, f'plugins = ["{name}"]', code, name)
    with pytest.raises(ConfigError) as caught:
        load_config(file, environ={}, registry=Registry.discover())
    assert str(caught.value).startswith(f"{file}:1: plugin {tmp_path / name}: {reason}")


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ('plugins = ["elsewhere.py"]', "the plugin file does not exist; correct the path"),
        ('[node]\nplugins = ["my_plugin.py"]', "above the first table"),
        ('plugins = ["my_plugin.py"]\n[plugins]\ndisabled = []', "as `files = "),
    ],
)
def test_misplaced_option_error_names_the_correct_table(text: str, remedy: str, tmp_path: Path) -> None:
    """TOML puts a key into the table above it, and allows no name twice."""
    with pytest.raises(ConfigError, match=remedy):
        load_config(configured(tmp_path, text), environ={}, registry=Registry.discover())


@pytest.mark.long
def test_every_process_of_a_node_loads_the_plugin_file(tmp_path: Path) -> None:
    """The node runs its storage engine, the HTTP workers its route, and other workers a transport of one file."""
    node = Deployment(tmp_path, storage="mine")
    shutil.copy(ROOT / "docs/examples/raftkv-transport-lines/raftkv_transport_lines.py", tmp_path / "lines.py")
    (tmp_path / "lines.py").write_text((tmp_path / "lines.py").read_text().replace("raftkv_transport_lines", "lines"))
    lines = section("transport.lines", bind=f"127.0.0.1:{free_ports(1)[0]}", workers=1)
    set_options(node, {"plugins": ["my_plugin.py", "lines.py"], "transport.use": ["http", "lines"], **lines})
    (tmp_path / "my_plugin.py").write_text(PLUGIN + ROUTE)
    with node.started():
        assert node.status()["storage"] == "mine"
        assert node.request("PUT", "/v1/kv/a", b"1").status == 204
        assert node.request("GET", "/v1/kv/a").body == b"1"
        assert node.request("GET", "/hello").body == b"hello"
        wait_for(lambda: any("listening at" in line and "lines" in line for line in node.output().splitlines()), "it")
        assert node.stop() == 0


@pytest.mark.parametrize(
    ("named", "message"), [("my_plugin.py", "next to the plugin.*PYTHONPATH"), (".", "is a directory")]
)
def test_plugin_path_that_is_a_directory_or_imports_a_sibling_gets_a_clear_error(
    tmp_path: Path, named: str, message: str
) -> None:
    """Neither the sibling module nor the directory is reported as missing."""
    (tmp_path / "my_plugin.py").write_text("import my_helpers\n" + PLUGIN)
    (tmp_path / "my_helpers.py").touch()
    (tmp_path / "raftkv.toml").write_text(f'plugins = ["{named}"]')
    with pytest.raises(ConfigError, match=message):
        load_config(tmp_path / "raftkv.toml", environ={}, registry=Registry.discover())
