"""Options of plugins: paths, secrets, and their JSON Schema."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Any

import jsonschema_rs
import msgspec
import pytest
import tomlkit

from raftkv_core.config import Config, load_config
from raftkv_core.config.json_schema import config_schema
from raftkv_core.errors import ConfigError
from raftkv_core.hookspecs import ServicePlugin
from raftkv_ops.init import toml_editing
from raftkv_server.cli.config_rendering import render, show
from raftkv_server.node.config_checksums import shared_options
from raftkv_testing.registry import registry_of
from tests.support.commands import run_here
from tools.docs.check import ROOT


class Target(msgspec.Struct, forbid_unknown_fields=True):
    folder: Path


class Settings(msgspec.Struct, forbid_unknown_fields=True):
    folder: Path = Path("out")
    spare: Path | None = None
    inputs: list[Path] = []
    targets: list[Target] = []
    cache_bytes: int = 0
    extra: dict[str, Any] = {}


REGISTRY = registry_of(ServicePlugin("dump", "dump:run", settings=Settings))
HEAD = 'service.use = ["dump"]\n[service.dump]\n'


def resolve(folder: Path, text: str) -> Any:
    (folder / "raftkv.toml").write_text(HEAD + text)
    return load_config(folder / "raftkv.toml", environ={}, registry=REGISTRY)


def test_path_options_are_relative_to_the_file(tmp_path: Path) -> None:
    """A worker gets absolute `Path`s, for defaults, lists and inner tables too."""
    config = resolve(tmp_path, 'spare = "a"\ninputs = ["b"]\ntargets = [{folder = "c"}]').config
    [(_plugin, settings)] = Config.from_json(config.to_json()).extensions_of("service", REGISTRY)
    assert settings == Settings(tmp_path / "out", tmp_path / "a", [tmp_path / "b"], [Target(tmp_path / "c")])
    assert '# folder = "out"' in render(REGISTRY, {"service.use": ["dump"]})
    with pytest.raises(ConfigError, match="folder = 1: expected a path"):
        resolve(tmp_path, "folder = 1")


@pytest.mark.parametrize(
    "table",
    [
        'url = "redis://:hunter2@shown/0"',
        'urls = ["postgres://me:a/b@hunter2@shown/db"]',
        'url = "https://shown/hook?sig=hunter2"',
        'url = "https://shown/services/T0/hunter2hunter2hunter2abc"',
        'dsn = "host=shown password=hunter2"',
        'headers = {shown = "hunter2"}',
        'shown = {X-Api-Key = "hunter2", clientSecret = "hunter2", Authorization = "hunter2"}',
        'targets = [{name = "shown", password = "hunter2"}]',
        'tokens = {shown = "hunter2"}',
        'dsn = "me:hunter2@tcp(shown)/db"',
        'dsn = "AccountName=shown;AccountKey=hunter2=="',
        'shown = {license_key = "hunter2", account_key = "hunter2", routing_key = "hunter2", hmac_key = "hunter2"}',
        'arguments = ["shown", "Authorization: Basic hunter2", "X-Api-Key: hunter2"]',
        'shown = "-----BEGIN EC PRIVATE KEY-----\\nhunter2"',
    ],
)
def test_config_show_masks_secrets(tmp_path: Path, table: str) -> None:
    """Secrets in URLs, headers and nested tables are hidden, and the text around them stays."""
    text = show(resolve(tmp_path, f"extra = {{{table}}}")).partition("extra = ")[2]
    assert "hunter2" not in text
    assert "shown" in text
    for key, value in toml_editing.parse(f"{HEAD}extra = {{{table}}}".encode(), "").items():
        assert "hunter2" not in toml_editing.describe(key, value), "as `raftkv deploy` lists a change"


def test_path_options_under_different_directories_do_not_count_as_config_drift(tmp_path: Path) -> None:
    """The doctor does not report `Path` options just because the members' files are in different directories."""
    text = 'spare = "a"\ninputs = ["b"]\ntargets = [{folder = "c"}]'
    checksums = []
    for folder in (tmp_path / "node1", tmp_path / "node2"):
        folder.mkdir()
        checksums.append(shared_options(resolve(folder, text).config, REGISTRY))
    assert checksums[0] == checksums[1]
    assert shared_options(resolve(tmp_path, text.replace('"b"', '"b", "d"')).config, REGISTRY) != checksums[0]


@pytest.mark.parametrize(
    ("text", "is_valid"),
    [
        ('plugins = ["a.py"]', True),
        (HEAD + 'cache_bytes = "64MiB"\nspare = "a"\ntargets = [{folder = "c"}]', True),
        (HEAD + "targets = [{folder = 1}]", False),
        (HEAD + 'fodler = "a"', False),
        ('service.use = ["dmup"]', False),
        ("node.leader_priority = -1", False),
    ],
)
def test_json_schema_validates_plugin_options(text: str, is_valid: bool) -> None:
    """A JSON Schema validator accepts valid files, and finds wrong names, types and ranges."""
    assert jsonschema_rs.is_valid(config_schema(REGISTRY), tomlkit.parse(text).unwrap()) == is_valid


def test_the_printed_schema_accepts_the_sample_files() -> None:
    """`raftkv config schema` covers the installed plugins."""
    schema = msgspec.json.decode(run_here("config", "schema", environ={}).stdout)
    samples = list(ROOT.glob("config/*.toml"))
    assert samples
    for sample in samples:
        jsonschema_rs.validate(schema, tomlkit.parse(sample.read_text()).unwrap())


def test_missing_dependency_is_detected_inside_an_installed_namespace_package() -> None:
    """OpenTelemetry's API alone does not count as its other distributions."""
    requires = {"opentelemetry.trace": "present", "opentelemetry.nothing": "absent"}
    assert (
        ServicePlugin("dump", "dump:run", requires=requires)
        .why_incomplete()
        .endswith(("install absent", f"{shlex.quote(sys.executable)} absent"))
    )


@pytest.mark.parametrize(
    ("installed", "command"),
    [({"pip"}, "/env/python -m pip install"), (set(), "uv pip install --python /env/python")],
)
def test_install_advice_works_without_pip(monkeypatch: pytest.MonkeyPatch, installed: set[str], command: str) -> None:
    """The environment of `uv tool install` has no pip."""
    monkeypatch.setattr("raftkv_core.hookspecs._is_installed", installed.__contains__)
    monkeypatch.setattr(sys, "executable", "/env/python")
    advice = ServicePlugin("dump", "dump:run", requires={"jwt": "pyjwt>=2"}).why_incomplete()
    assert advice.endswith(f"with: {command} 'pyjwt>=2'")
