"""The program checks each entry's format, so it must know the formats that the core proposes."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

from raftkv_core.limits import FORMATS_REPORTED
from tests.etcd.gateway import Gateway, text
from tests.support.cluster import EtcdNode

SOURCE = Path(__file__).parents[1] / "sidecar" / "internal" / "entries" / "validation.go"


def test_maximum_command_format_is_the_same_in_go_and_python() -> None:
    """Otherwise the newest commands would work with every engine but this one."""
    assert re.findall(r"FormatMax += (\d+)", SOURCE.read_text("utf-8")) == [str(max(FORMATS_REPORTED))]


@pytest.mark.long
def test_node_applies_nested_transactions_and_user_creation(tmp_path: Path) -> None:
    """These commands of format 4 pass through the real sidecar."""
    nested = {"request_txn": {"success": [{"request_put": {"key": text(b"a"), "value": text(b"nested")}}]}}
    with EtcdNode(tmp_path, consensus="sidecar").started() as node, closing(Gateway(node.url)) as gateway:
        status, answer = gateway.post("/v3/kv/txn", {"success": [nested]})
        assert status == 200, answer
        assert node.served("GET", "/v1/kv/a").body == b"nested"
        added = node.request("POST", "/v1/names/deploy", port=node.management_port)
        assert added.status < 300, added
        assert added.json()["id"].encode() in node.request("GET", "/v1/names", port=node.management_port).body
