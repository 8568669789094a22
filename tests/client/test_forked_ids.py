"""A forked child and its parent never send the same idempotency key."""

import os

from raftkv_client.connections.idempotency import SequenceNumbers


def test_forked_child_does_not_reuse_its_parents_client_id(monkeypatch):
    """The parent reuses that id, so the store would take one of their writes for a retry of the other."""
    numbers = SequenceNumbers()
    numbers.release(parents := numbers.acquire())
    monkeypatch.setattr(os, "getpid", lambda: -1)
    assert numbers.acquire().client_id != parents.client_id
