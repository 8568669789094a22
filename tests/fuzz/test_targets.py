"""The fuzz targets still run, reach their parsers and notice a defect. None of this needs atheris."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from tests.fuzz import trial
from tests.fuzz.trial import TARGETS, Hang, load_target, try_input

pytestmark = pytest.mark.sidecar


class Planted(Exception):
    """A defect that a test has put into a parser."""


@pytest.mark.parametrize("name", TARGETS)
@pytest.mark.long
def test_seed_corpus_produces_every_expected_outcome(name: str) -> None:
    """No seed finds anything, and together they have each outcome that the target expects."""
    target = load_target(name)
    assert {try_input(target, seed) for seed in target.seeds()} >= target.EXPECTED


PARSERS = [
    ("backup", "raftkv_server.fsm.snapshots.snapshot.decode_change"),
    ("etcd", "raftkv_transport_etcd.connections.http1.Http1._parse"),
    ("etcd", "raftkv_transport_etcd.connections.http2.Http2._on_continuation_frame"),
    ("etcd_snapshot", "raftkv_transport_etcd.migration.bolt.Bolt._descend"),
    ("etcd_snapshot", "raftkv_transport_etcd.migration.users._plan_permissions"),
    ("gateway", "raftkv_transport_etcd.calls.gateway.Gateway.requests"),
    ("gateway", "raftkv_transport_etcd.calls.grpc._decode_message"),
    ("http", "raftkv_transport_http_falcon.api.keyspace.bulk_import._parse_line"),
    ("http", "raftkv_transport_http_falcon.connections.reader.Reader.feed"),
    ("imports", "raftkv_client.cli.formats.csv_file.read"),
    ("log", "raftkv_server.wal.format._decode_entry_headers"),
    ("members", "raftkv_consensus_pysyncobj.peer_transport._Inbox.frame_received"),
    ("processes", "raftkv_consensus_sidecar_grpc.fsm_service.entries_of"),
    ("processes", "raftkv_server.ipc.calls.Calls.run"),
    ("processes", "raftkv_server.ipc.client.NodeClient._fail_rejected"),
]


@pytest.mark.parametrize(("name", "parser"), PARSERS)
def test_fuzzer_detects_an_injected_bug(name: str, parser: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bug counts even where the server catches the exception and only logs it."""
    target = load_target(name)
    seeds = [*target.seeds()]

    def fail(*_arguments: Any, **_options: Any) -> None:
        raise Planted

    monkeypatch.setattr(parser, fail)
    with pytest.raises(Planted):
        [try_input(target, seed) for seed in reversed(seeds)]


def test_every_fuzz_target_has_an_injected_bug() -> None:
    """A new target must prove that it reaches its parser."""
    assert {name for name, _parser in PARSERS} == set(TARGETS)


def test_fuzzer_detects_an_infinite_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """An endless loop ends after its processor time."""
    monkeypatch.setattr(trial, "HANG_S", 0.01)
    with pytest.raises(Hang):
        try_input(SimpleNamespace(run=lambda _data: any(False for _ in iter(int, 1))), b"")
