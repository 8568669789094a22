"""Which failures are logged, and that a defect in metrics or logging stops no connection."""

import logging
from unittest.mock import Mock

import pytest
from raftkv_transport_etcd.failures import failure_of

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_core.errors import StorageDamaged
from raftkv_server.frontend.shared_metrics import SharedMetrics


def test_failing_metrics_and_logging_stop_no_request(etcd, monkeypatch, capsys):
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
def test_damage_is_not_logged_as_a_defect(monkeypatch, kind, lines):
    """A read that meets damage logs no traceback, while an unexpected error does."""
    monkeypatch.setattr(logging.getLogger("raftkv.transport"), "handle", logged := Mock())
    failure_of(kind("a read failed"))
    assert logged.call_count == lines
