"""The doctor compares what members must agree on, and learns no value."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftkv_client.health import Survey
from raftkv_client.health.config_drift import findings
from raftkv_core import commands
from raftkv_core.config import Config, Selected
from raftkv_core.hookspecs import SignInPlugin, WriteCheckPlugin
from raftkv_core.registry import Registry
from raftkv_server.node.config_checksums import shared_options, unenforced_rules
from raftkv_testing.registry import entry_point, registry_of
from tests.server.fsm.harness import Node, Storages

SETTINGS = {"audience": "hush", "keys_file": "/a", "token": "hush", "bind": "a:1"}


def config(kind: str, **settings: Any) -> Config:
    extensions = {kind: [Selected(name="ours", settings=SETTINGS | settings)]} if kind else {}
    return Config(
        storage=Selected(name="memory"), consensus=Selected(name="solo"), transports=[], extensions=extensions
    )


def status(of: Config, version: str = "1") -> dict[str, Any]:
    registry = Registry([entry_point(SignInPlugin("ours", "ours:Ours"), version=version)])
    return {"shared_options": shared_options(of, registry)}


def judged(*statuses: dict[str, Any]) -> str:
    survey = Survey("node1", {f"node{number}": each for number, each in enumerate(statuses, 1)}, [])
    return "\n".join(f"{each.severity} {each.summary}" for each in findings(survey))


@pytest.mark.parametrize("kind", ["service", "sign_in", "write_check"])
def test_differing_plugins_and_options_are_reported(kind: str) -> None:
    """Paths, addresses and secrets may differ, and a newer release may have more options."""
    usual = status(config(kind))
    assert "hush" not in str(usual)
    assert judged(usual, status(config(kind, keys_file="/b", token="other", bind="b:1", newer=1))) == ""
    assert "'ours' does not run on node2" in judged(usual, status(config("")))
    said = judged(usual, usual, status(config(kind, audience="other", keys_file="")))
    assert said.startswith("warning")
    assert said.endswith("node1 and node2 versus node3, in audience and keys_file")


def test_differing_plugin_versions_and_core_options_are_reported() -> None:
    """A member of an older release reports neither, and is not blamed for that."""
    usual, other = status(config("sign_in")), config("sign_in")
    assert judged(usual, status(other, "2"), {"version": "0.1.4"}).endswith("node1 versus node2, in the version")
    other.security.audit_prefixes = ["flags/"]
    assert judged(usual, status(other)).startswith("note [security]")


def test_stored_rules_are_reported_if_their_write_check_is_not_enabled(tmp_path: Path) -> None:
    """As after a restore without the cluster's folder."""
    registry = registry_of(WriteCheckPlugin("ours", "ours:Ours", rules_prefix=b"rules/"))
    with Node(Storages("memory", tmp_path)) as node:
        node.begin()
        for key, count in ((b"rules0", 0), (b"rules/a", 1)):
            node.do(commands.put(key, b""))
            node.commit()
            assert len([*unenforced_rules(config(""), registry, node.machine)]) == count
        assert not [*unenforced_rules(config("write_check"), registry, node.machine)]
