"""A storage engine may wrap another, which it takes from the registry."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv_core import ConfigError, StoragePlugin
from raftkv_core.config import load_config
from raftkv_core.config.checks import check_machine
from raftkv_server.cli.plugins import _validate_plugin
from raftkv_testing.registry import registry_of


def test_storage_wrapper_can_query_the_registry_without_infinite_recursion() -> None:
    """The registry that it makes for that lists the wrapper too, but does not ask it again."""
    calls = []

    def capabilities(settings: Any) -> Any:
        calls.append(settings)
        assert len(calls) < 10
        engine = registry_of(inner, wrapper).storage("inner")
        return engine.capabilities(engine.settings())

    inner = StoragePlugin("inner", "a:B", lambda _settings: frozenset({"durable"}))
    wrapper = StoragePlugin("wrapper", "a:C", capabilities)
    row = registry_of(inner, wrapper).find("storage", "wrapper")
    assert row is not None
    assert (row.status, row.capabilities, len(calls)) == ("ok", ("durable",), 2)


def test_storage_check_reports_missing_requirements() -> None:
    """A start, `config check` and `raftkv plugins` ask its `check`, also if it has no capabilities."""

    def check(_settings: Any) -> None:
        raise ConfigError("the key file is missing")

    registry = registry_of(StoragePlugin("mine", "a:B", lambda _settings: frozenset(), check=check))
    config = load_config(None, environ={}, options={"storage.use": "mine"}, registry=registry).config
    with pytest.raises(ConfigError, match=r"\[storage.mine\] the key file is missing"):
        check_machine(config, registry, prepare=False)
    (row,) = (_validate_plugin(each, registry) for each in registry.rows if each.name == "mine")
    assert (row.status, row.reason) == ("incomplete", "the key file is missing")
