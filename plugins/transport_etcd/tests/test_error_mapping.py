"""Which failures are logged, and that a defect in metrics or logging stops no connection."""

import logging
from unittest.mock import AsyncMock, Mock

import pytest
from raftkv_transport_etcd.error_mapping import failure_of

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_core.errors import StorageDamaged, Unavailable
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_server.fsm.keys import writer


def test_metrics_and_logging_errors_do_not_fail_requests(etcd, monkeypatch, capsys):
    """Each call gets its answer although no counter can be raised and the log raises, and stderr has the cause."""
    read = SharedMetrics.__getitem__
    monkeypatch.setattr(SharedMetrics, "__getitem__", lambda own, name: -9 if "total" in name else read(own, name))
    monkeypatch.setattr(logging.getLogger("raftkv.transport"), "handle", Mock(side_effect=RuntimeError("bad log")))
    monkeypatch.setattr(commands, "compact", Mock(side_effect=RuntimeError))
    revision = etcd("KV/Put", key=b"a", value=b"1").header.revision
    with pytest.raises(Failed) as raised:
        etcd("KV/Compact", revision=revision)
    assert raised.value.outcome == "unknown"
    assert etcd("KV/Range", key=b"a").kvs[0].value == b"1"
    assert "bad log" in capsys.readouterr().err


@pytest.mark.parametrize(("kind", "lines"), [(StorageDamaged, 0), (RuntimeError, 1)])
def test_corruption_is_logged_without_a_traceback(monkeypatch, kind, lines):
    """A read that meets damage logs no traceback, while an unexpected error does."""
    monkeypatch.setattr(logging.getLogger("raftkv.transport"), "handle", logged := Mock())
    failure_of(kind("a read failed"))
    assert logged.call_count == lines


def test_error_for_deleting_too_many_keys_suggests_a_fix(server, etcd, monkeypatch):
    """The advice is in the text that clients show."""
    monkeypatch.setattr(writer, "WIDE_KEYS_MAX", 1)
    server.put(b"a", b"b")
    with pytest.raises(Failed, match="raftkv delete --prefix"):
        etcd("KV/DeleteRange", key=b"a", range_end=b"c")


def test_empty_store_serves_serializable_reads_without_a_quorum(server, etcd, monkeypatch):
    """Other reads still fail, as they need the first revision."""
    monkeypatch.setattr(server.store, "propose", AsyncMock(side_effect=Unavailable("no leader")))
    assert not etcd("KV/Range", key=b"a", serializable=True).kvs
    assert not etcd("KV/Range", key=b"a", range_end=b"b", serializable=True).kvs
    with pytest.raises(Failed):
        etcd("KV/Range", key=b"a")
