"""Services, sign-ins and write checks are selected, configured and checked in one way."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftkv_core import ConfigError, Listener, ServicePlugin, SignInPlugin, TransportPlugin, WriteCheckPlugin
from raftkv_core.config import Config, load_config
from raftkv_core.config.checks import check_machine
from raftkv_core.hookspecs import ExtensionPlugin
from raftkv_core.registry import Registry
from raftkv_server.cli.config_rendering import as_tables, render
from raftkv_testing.registry import registry_of

each_kind = pytest.mark.parametrize("descriptor", [ServicePlugin, SignInPlugin, WriteCheckPlugin])


class Settings(msgspec.Struct, forbid_unknown_fields=True):
    limit: int = 1


def resolve(registry: Registry, path: Path | None = None, **environ: str) -> Config:
    return load_config(path, environ=environ, registry=registry).config


def selecting(plugin: ExtensionPlugin) -> tuple[Config, Registry]:
    registry = registry_of(plugin)
    return load_config(None, environ={}, options={f"{plugin.kind}.use": "mine"}, registry=registry).config, registry


@each_kind
def test_file_and_environment_select_and_configure_an_extension(
    descriptor: type[ExtensionPlugin], tmp_path: Path
) -> None:
    """The settings reach a worker through the resolved configuration, and `config show` has them."""
    plugin, kind = descriptor("mine", "a:B", Settings), descriptor.kind
    registry, path = registry_of(plugin), tmp_path / "raftkv.toml"
    path.write_text(render(registry, {f"{kind}.use": ["mine"]}))
    config = resolve(registry, path, **{f"RAFTKV_{kind.upper()}__MINE__LIMIT": "7"})
    assert Config.from_json(config.to_json()).extensions_of(kind, registry) == [(plugin, Settings(7))]
    assert as_tables(config)[kind] == {"use": ["mine"], "mine": {"limit": 7}}


@each_kind
def test_unselected_extension_is_not_imported_and_its_config_table_is_commented_out(
    descriptor: type[ExtensionPlugin],
) -> None:
    """Release 0.1.3 would refuse a file with the new tables."""
    registry = registry_of(descriptor("mine", "no_such_module:B"))
    config = resolve(registry)
    check_machine(config, registry, prepare=False)
    assert config.extensions == {}
    assert f"\n# [{descriptor.kind}]\n" in render(registry, {})


@each_kind
def test_missing_library_is_reported_with_its_install_command(descriptor: type[ExtensionPlugin]) -> None:
    """The list of plugins and a configuration that selects it say the same; a present library is not imported."""
    plugin = descriptor("mine", "a:B", requires={"this": "python", "no_such_library": "raftkv[mine]"})
    row = registry_of(plugin).find(plugin.kind, "mine")
    assert row is not None
    assert (row.status, "this" in sys.modules) == ("incomplete", False)
    with pytest.raises(ConfigError, match=r"'no_such_library' is missing; .* pip install .*'raftkv\[mine\]'"):
        selecting(plugin)


@pytest.mark.parametrize(
    ("plugin", "fault"),
    [
        (ServicePlugin("mine", "time:sleep"), "sleep lacks `async def`"),
        (SignInPlugin("mine", "queue:Queue"), "Queue lacks identify, run"),
        (SignInPlugin("mine", "raftkv_core:SignIn"), "SignIn lacks __init__, identify"),
        (WriteCheckPlugin("mine", "no_such_module:B"), "cannot be loaded"),
    ],
)
def test_extension_is_validated_before_the_start(plugin: ExtensionPlugin, fault: str) -> None:
    """`config check` and `serve` name what is wrong."""
    with pytest.raises(ConfigError, match=fault):
        check_machine(*selecting(plugin), prepare=False)


@pytest.mark.parametrize("protected", [False, True])
def test_sign_in_plugin_causes_a_warning_if_no_listener_requires_authentication(protected: bool) -> None:
    """An open listener ignores credentials, so selecting a sign-in alone protects nothing."""
    bound = [Listener("main", "127.0.0.1:8080", protected)]
    registry = registry_of(
        SignInPlugin("mine", "a:B"), TransportPlugin("http", load="a:B", listeners=lambda _: bound)
    )
    warnings = load_config(None, environ={"RAFTKV_SIGN_IN__USE": "mine"}, registry=registry).warnings
    assert [each.partition(":")[0] for each in warnings] == ([] if protected else ["sign_in.use has no effect"])


def test_failed_extension_check_names_its_table() -> None:
    """The operator learns which plugin lacks something."""

    def check(settings: Any) -> None:
        raise ConfigError(f"limit {settings.limit} is too low")

    with pytest.raises(ConfigError, match=r"^\[service.mine\] limit 1 is too low"):
        check_machine(*selecting(ServicePlugin("mine", "asyncio:sleep", Settings, check=check)), prepare=False)
