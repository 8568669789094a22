"""A forked child and its parent never send the same idempotency key."""

import os

from raftkv_client.connections.idempotency import SequenceNumbers


def test_child_does_not_reuse_the_id_of_a_finished_write(monkeypatch):
    """The parent reuses that id, so the store would take one of their writes for a retry of the other."""
    numbers = SequenceNumbers()
    numbers.release(parents := numbers.acquire())
    monkeypatch.setattr(os, "getpid", lambda: -1)
    assert numbers.acquire().client_id != parents.client_id
