"""Contradictory settings are refused, and the sidecar receives all others."""

from __future__ import annotations

import base64
import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import raftkv_consensus_sidecar_grpc
from raftkv_consensus_sidecar_grpc import binary
from raftkv_consensus_sidecar_grpc.binary import find_program
from raftkv_consensus_sidecar_grpc.plugin import SIDECAR, SidecarSettings
from raftkv_consensus_sidecar_grpc.sidecar_config_writer import Configuration

from raftkv_core.errors import ConfigError
from raftkv_core.interfaces.consensus import ConsensusContext
from raftkv_testing.simulation.context import Simulation
from raftkv_testing.simulation.virtual import run_virtual

PAGE = Path(raftkv_consensus_sidecar_grpc.__file__).parents[1] / "docs-boundary.md"
SECRET = b"sixteen bytes or more"


@pytest.fixture
def context() -> ConsensusContext:
    async def make() -> ConsensusContext:
        simulation = Simulation(1)
        node = simulation.add_nodes(1)["node1"]
        return node.begin(members=simulation.members, on_fatal=lambda _reason: None).context

    return run_virtual(make())


@pytest.fixture
def files(tmp_path: Path) -> dict[str, str]:
    """The files for TLS, by setting."""
    for name in ("certificate", "key", "authority"):
        (tmp_path / name).write_bytes(b"PEM")
    return {f"tls_{name}_file": str(tmp_path / name) for name in ("certificate", "key", "authority")}


def line(context: ConsensusContext, settings: SidecarSettings, cluster_id: bytes = b"") -> dict[str, Any]:
    made = Configuration(context, settings).line(
        session="5" * 32, cluster_id=cluster_id, sidecar_address="unix:/s", node_address="unix:/n"
    )
    assert made.endswith(b"\n")
    assert made.count(b"\n") == 1
    return dict(json.loads(made))


@pytest.mark.parametrize(
    ("table", "said"),
    [
        ({"election_timeout_ms": 400}, "election_timeout_ms must be at least heartbeat_timeout_ms"),
        ({"leader_lease_timeout_ms": 19}, "leader_lease_timeout_ms must be at least 20"),
        ({"leader_lease_timeout_ms": 501}, "leader_lease_timeout_ms must be at most heartbeat_timeout_ms"),
        ({"commit_timeout_ms": 600, "heartbeat_timeout_ms": 500}, "commit_timeout_ms must be below"),
        ({"node_timeout_ms": 3_000}, "node_timeout_ms must be above node_patience_ms"),
        (
            {"election_timeout_ms": 5_000},
            "peer_timeout_ms must be at least election_timeout_ms: set it to 5000 or more",
        ),
        ({"keep_entries": 0}, "keep_entries must be at least 1, or -1"),
        ({"tls_key_file": "a.pem"}, "go together: set all or none"),
        ({"tcp": True, "node_bind": "0.0.0.0:50051"}, "node_bind must be host:port on loopback"),
        ({"tcp": True, "sidecar_bind": "127.0.0.1"}, "expected host:port"),
        ({"tcp": True, "sidecar_bind": "localhost:50051"}, "node_bind and sidecar_bind must differ"),
    ],
)
def test_inconsistent_settings_are_refused(table: dict[str, Any], said: str) -> None:
    """The error uses the names in the file."""
    with pytest.raises(msgspec.ValidationError, match=said):
        msgspec.convert(table, SidecarSettings)


def test_tcp_addresses_are_ignored_with_unix_sockets() -> None:
    """They may be the defaults from the file, or anything else."""
    assert msgspec.convert({"node_bind": "0.0.0.0:1"}, SidecarSettings).tcp is False


def test_certificates_replace_the_cluster_secret() -> None:
    """Beyond loopback, the core requires the cluster's secret, unless members authenticate by certificates."""
    tls = {f"tls_{name}_file": name for name in ("certificate", "key", "authority")}
    assert SIDECAR.protected(SidecarSettings(**tls))  # type: ignore[arg-type]
    assert not SIDECAR.protected(SidecarSettings())
    assert not SIDECAR.protected(SidecarSettings(**tls, tls_accept_clear_text=True))  # type: ignore[arg-type]


def test_missing_certificate_is_a_configuration_error(files: dict[str, str]) -> None:
    """The error comes before the node writes anything."""
    Path(files["tls_key_file"]).unlink()
    with pytest.raises(ConfigError, match="tls_key_file cannot be read"):
        SIDECAR.check(SidecarSettings(**files))  # type: ignore[arg-type]


def test_empty_token_file_is_a_configuration_error(tmp_path: Path) -> None:
    """A `token_file` that contains no token is an error before the node starts, not an open port."""
    (tmp_path / "tokens").write_text("# none yet\n")
    with pytest.raises(ConfigError, match=r"\[consensus.sidecar\] token_file: .* contains no token"):
        SIDECAR.check(SidecarSettings(token_file=str(tmp_path / "tokens")))


def test_every_setting_reaches_the_sidecar(context: ConsensusContext, files: dict[str, str]) -> None:
    """The line has exactly the names that docs-boundary.md lists; a sidecar refuses unknown ones."""
    sent = line(replace(context, secret=SECRET, insecure=True), SidecarSettings(**files))  # type: ignore[arg-type]
    table = PAGE.read_text("utf-8").partition("### The configuration line")[2].partition("\n### ")[0]
    rows = re.findall(r"^\| (`.*?`) \|", table, re.MULTILINE)
    listed = {name for row in rows for name in re.findall("`(.*?)`", row)}
    assert set(sent) == listed
    assert (base64.b64decode(sent["secret"]), sent["insecure"]) == (SECRET, True)
    assert sent["tls"] == {name: files[f"tls_{name}_file"] for name in ("certificate", "key", "authority")}
    assert (sent["node_id"], sent["bind"], sent["session"]) == ("node1", context.bind, "5" * 32)


def test_non_default_settings_reach_the_sidecar(context: ConsensusContext) -> None:
    """The values arrive unchanged, and each TLS file in its own field."""
    chosen = {"log_level": "debug", "log_segment_bytes": 9 << 20, "max_append_entries": 7}
    tls = {"tls_certificate_file": "node.pem", "tls_key_file": "node.key", "tls_authority_file": "ca.pem"}
    sent = line(context, msgspec.convert(chosen | tls, SidecarSettings))
    assert {name: sent[name] for name in chosen} == chosen
    assert sent["tls"] == {"certificate": "node.pem", "key": "node.key", "authority": "ca.pem"}


@pytest.mark.parametrize(
    ("table", "sent_ms"),
    [
        ({"leader_lease_timeout_ms": 20}, 2),
        ({"heartbeat_timeout_ms": 100}, 10),
        ({"heartbeat_timeout_ms": 250, "election_timeout_ms": 250, "peer_timeout_ms": 250}, 25),
        ({"leader_lease_timeout_ms": 500}, 25),
        ({"leader_lease_timeout_ms": 20, "commit_timeout_ms": 7}, 7),
    ],
)
def test_default_commit_timeout_is_lowered_for_a_short_leader_lease(
    context: ConsensusContext, table: dict[str, int], sent_ms: int
) -> None:
    """An idle leader with a short lease would otherwise step down between two heartbeats."""
    assert line(context, msgspec.convert(table, SidecarSettings))["commit_timeout_ms"] == sent_ms


def test_defaults_match_the_documented_sidecar_defaults(context: ConsensusContext) -> None:
    """The table in docs-boundary.md has the same defaults."""
    sent = line(context, SidecarSettings())
    table = PAGE.read_text("utf-8").partition("### The configuration line")[2].partition("\n### ")[0]
    found = 0
    for names, values in re.findall(r"^\| (`\w+_(?:ms|entries|bytes)`.*?) \| ([\d, ]+) \|", table, re.MULTILINE):
        for name, value in zip(re.findall("`(.*?)`", names), values.split(", "), strict=True):
            assert sent[name] == int(value), name
            found += 1
    assert found == 11


def test_cluster_id_of_the_store_reaches_the_sidecar(context: ConsensusContext) -> None:
    """The id comes from the store once that knows it; until then from the configuration."""
    assert line(context, SidecarSettings())["cluster_id"] == context.identity.cluster_id
    assert line(context, SidecarSettings(), cluster_id=b"\x01" * 16)["cluster_id"] == "01" * 16


def test_missing_binary_reports_the_build_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error has one line."""
    monkeypatch.setattr(binary, "PACKED", tmp_path / "raftkv-sidecar")
    with pytest.raises(ConfigError, match=r"is missing; the first start .*\. To build it: make sidecar"):
        find_program("")
    (tmp_path / "raftkv-sidecar").write_text("#!/bin/sh\n")
    with pytest.raises(ConfigError, match="is not executable: chmod"):
        find_program("")
    (tmp_path / "raftkv-sidecar").chmod(0o755)
    assert find_program("") == tmp_path / "raftkv-sidecar"
