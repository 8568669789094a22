"""A transaction without writes is sent as a read."""

from __future__ import annotations

from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import run_at
from raftkv_client import Client, OutcomeUnknown, Unavailable
from raftkv_client import transactions as t
from raftkv_client.connections.idempotency import SequenceNumber
from raftkv_core import errors


def test_read_only_transaction_is_sent_without_first_resolving_timed_out_writes(db: Client, served: Any) -> None:
    """A read cannot undo an abandoned write. A write in the untaken branch makes the transaction a write."""
    db._operations.nodes.sequence_numbers.abandoned.add(SequenceNumber())
    assert db.txn(then=[t.get("a")]).results == [[]]
    assert served.store.commands == []
    db.txn(then=[t.get("a")], otherwise=[t.put("a", "x")])
    assert len(served.store.commands) == 2


def test_read_only_transaction_never_has_an_unknown_outcome(db: Client, served: Any) -> None:
    """The client and the command both say that nothing was changed."""
    served.store.error = errors.OutcomeUnknown("no answer", retryable=False)
    with pytest.raises(Unavailable):
        db.txn(then=[t.get("a")])
    with pytest.raises(OutcomeUnknown):
        db.txn(then=[t.delete("a")])
    url = f"http://127.0.0.1:{served.port}"
    read, write = (
        run_at(url, "txn", stdin=b'{"then": [{"op": "%b", "key": "a"}]}' % op) for op in (b"get", b"delete")
    )
    assert (read.returncode, write.returncode) == (4, 5)
