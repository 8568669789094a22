"""A running node finds out whether it could start again. `tests/integration/test_remedies.py` has the connections."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from raftkv_core.config import load_config
from raftkv_core.interfaces.consensus import Member
from raftkv_core.registry import Registry
from raftkv_server.node import restart_check
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.process.preflight import ORIGIN, Origin

COMMON = 'node.bootstrap = true\nlog.segment_bytes = "16MiB"\ntransport.http.token_file = "tokens"\n'
ENGINE_FILE = "data/consensus/state"
Look = Callable[[], Awaitable[str]]
"""Returns the summaries of the node's findings, once its check is done."""


@pytest.fixture
def on_a_node(tmp_path: Path, logger: Any, run: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """`on_a_node(test)` awaits `test(look)` while a node runs from `raftkv.toml`."""

    async def running(test: Callable[[Look], Awaitable[None]]) -> None:
        file = tmp_path / "raftkv.toml"
        file.write_text(f'{COMMON}security.audit_file = "audit/log"\n')
        (tmp_path / "audit").mkdir()
        (tmp_path / "tokens").write_text("a-token\n")
        config = load_config(file, registry=Registry.discover()).config
        monkeypatch.setenv(ORIGIN, msgspec.json.encode(Origin.of(config, file, [])).decode())

        async def look() -> str:
            while (status := (await node.store.statuses())["node1"])["restart_check"] == "running":
                pass
            return "\n".join(each["summary"] for each in status["findings"])

        with DataDirectory.open(config, environ={}) as data:
            (tmp_path / ENGINE_FILE).touch()  # as the sidecar keeps its log there
            node = NodeRuntime(config, Registry.discover(), data, logger=logger)
            await node.start()
            try:
                await test(look)
            finally:
                stop = asyncio.Event()
                stop.set()
                await node.serve_until_stopped(stop)

    return lambda test: run(running(test))


@pytest.mark.long
def test_restart_check_notices_a_changed_token_file_immediately(on_a_node: Any, tmp_path: Path) -> None:
    """The result of a moment ago is not repeated, neither after the damage nor after its repair."""

    async def test(look: Look) -> None:
        assert await look() == ""
        (tmp_path / "tokens").write_text("")
        assert f"would not start again: [transport.http] token_file: {tmp_path}/tokens contains no" in await look()
        (tmp_path / "tokens").write_text("another-token\n")
        assert await look() == ""

    on_a_node(test)


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "summary"),
    [
        ("log.synk = true", "unknown key"),
        ('node.id = "node9"', "belongs to node 'node1', not to 'node9'"),
        ('node.data_dir = "elsewhere"', "elsewhere, which is empty"),
        ('cluster.secret_file = "secret"', "secret cannot be read"),
        ('security = { audit_file = "log", audit_prefixes = ["a*b"] }', "audit_prefixes: a permission rule"),
        ('security.audit_file = "audit"', "is a directory, not a file"),
        ('transport.http.bind = "192.0.2.1:8080"', "does not have: 192.0.2.1:8080"),
    ],
)
def test_restart_check_rereads_the_configuration(on_a_node: Any, tmp_path: Path, line: str, summary: str) -> None:
    """An edit that the next start would refuse, or that would leave the data behind, is reported until undone."""

    async def test(look: Look) -> None:
        (tmp_path / "raftkv.toml").write_text(COMMON + line)
        assert summary in await look()
        (tmp_path / "raftkv.toml").write_text(COMMON)
        assert await look() == ""

    on_a_node(test)


def test_restart_check_accepts_a_newer_installed_release(
    on_a_node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between an upgrade and the restart, the check answers with options that the running node does not know."""
    answer = '{"config": {"a_new_section": {}}, "refusal": ""}'
    monkeypatch.setattr(restart_check, "without_current_folder", lambda _command: ["printf", answer])

    async def test(look: Look) -> None:
        (tmp_path / "tokens").write_text("another-token\n")
        assert await look() == ""

    on_a_node(test)


def test_unchanged_files_start_no_check_process(
    on_a_node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each check still looks at the data directory and the audit log."""
    monkeypatch.delattr(restart_check, "_run_preflight")

    async def test(look: Look) -> None:
        faults = {
            "audit": "security.audit_file",
            "data/identity.json": "no identity.json",
            ENGINE_FILE: "are gone",
        }
        for path, summary in faults.items():
            (tmp_path / path).rename(tmp_path / "away")
            monkeypatch.setattr(restart_check, "CACHE_S", 0.5)
            while summary not in (found := await look()):
                assert "could not check" not in found
                await asyncio.sleep(0.05)
            (tmp_path / "away").rename(tmp_path / path)

    on_a_node(test)


@pytest.mark.parametrize(
    ("text", "checks"),
    [
        ("", []),
        ("# node1, written by `raftkv init`.\n", ["no_backups"]),
        ('cluster.members = { node1 = "127.0.0.1:8088" }\n', ["bootstrap"]),
    ],
)
def test_config_that_lists_only_this_node_of_a_larger_cluster_causes_a_note(
    tmp_path: Path, logger: Any, text: str, checks: list[str]
) -> None:
    """Only `raftkv init` expects backups. A node that lists only itself asks nobody before a bootstrap."""
    (file := tmp_path / "raftkv.toml").write_text(text + COMMON)
    config = load_config(file, registry=(registry := Registry.discover())).config
    engine: Any = SimpleNamespace(observers=tuple, members=lambda: [Member("node1", ""), Member("node2", "")])
    check = restart_check.RestartCheck(config, registry, engine, context_for=pytest.fail, is_new=bool, logger=logger)
    check.origin = Origin.of(config, file, [])
    assert [(each.check, each.severity) for each in check.findings()] == [(name, "note") for name in checks]


def test_removing_a_plugin_from_pythonpath_changes_the_preflight_fingerprint(
    tmp_path, monkeypatch, config_of
) -> None:
    """A plugin that is uninstalled from outside site-packages causes a new check at once."""
    from raftkv_server.process.preflight import fingerprint
    from raftkv_testing.waiting import wait_for

    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    config, metadata = config_of(tmp_path), tmp_path / "plugin-1.0.dist-info"
    metadata.mkdir()
    before = fingerprint(config, "")

    def notices_removal() -> bool:  # repeated, as the file system's clock is coarse
        metadata.mkdir(exist_ok=True)
        metadata.rmdir()
        return fingerprint(config, "") != before

    wait_for(notices_removal, "a new fingerprint")


def test_supervisor_passes_on_no_warning_of_initial_settings(tmp_path: Path) -> None:
    """The node would report it for ever, even after `raftkv settings` has raised the limit."""
    file = tmp_path / "raftkv.toml"
    file.write_text("node.bootstrap = true\nlog.sync = false\ncluster.settings.dedupe_keys = 0\n")
    resolution = load_config(file, registry=Registry.discover())

    (warning,) = Origin.of(resolution.config, file, resolution.warnings).warnings
    assert warning.startswith("log.sync = false")
