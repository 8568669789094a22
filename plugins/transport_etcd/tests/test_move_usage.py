"""The check of a move names keys of the v2 API, and transactions above RaftKV's limits."""

from types import SimpleNamespace

import pytest
from raftkv_transport_etcd.migration import unsupported_features
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.http_tls_probes import Page

from raftkv_core.commands import MovedKey


@pytest.mark.parametrize(
    ("page", "expected"),
    [
        (Page(404, "404 page not found"), []),
        (Page(200, '{"action":"get","node":{"dir":true}}'), []),
        (Page(200, '{"action":"get","node":{"dir":true,"nodes":[{"key":"/service","dir":true}]}}'), ["'/service'"]),
        (Page(200, '{"action":"get","node":{"dir":tr'), ["cannot list"]),
        (Page(401, '{"errorCode":110}'), ["cannot list"]),
    ],
)
def test_migration_check_reports_v2_keys(monkeypatch, page, expected):
    """The check finds them even if the first member is down. An API without keys is no difference."""
    monkeypatch.setattr(
        unsupported_features, "read_page", lambda url, *_: page if url == "up" else Page(0, "refused")
    )
    for line, part in zip(unsupported_features.check_v2_keys(["down", "up"], Credentials()), expected, strict=True):
        assert part in line


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([b""] * 3, []),
        ([None] * 9, []),
        ([b""] * 4, ["revision 7 puts 4 keys"]),
        ([bytes(1 << 20)] * 2, ["revision 7 puts 2,097,154 bytes"]),
    ],
)
def test_migration_check_reports_oversized_transactions(values, expected):
    """The delete of a large range is within the limits."""
    history = [(7, [MovedKey(b"k", value) for value in values]), (8, [MovedKey(b"later", b"")])]
    lines = unsupported_features.check_transactions(SimpleNamespace(changes=lambda _after: history), 3)
    for line, part in zip(lines, expected, strict=True):
        assert part in line
