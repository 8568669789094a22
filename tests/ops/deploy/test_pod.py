"""Waiting for an object of Kubernetes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv_ops.deploy import pod


def test_pod_creation_failure_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kubernetes makes no pod whose service account is missing, and says so only in an event."""
    monkeypatch.setattr(pod, "_WAIT_S", -1)
    empty = SimpleNamespace(get=lambda _name: {})
    with pytest.raises(pod.CommandFailed, match="it does not exist; `kubectl get events`"):
        pod.Namespace.wait(empty, "pod/store-2", pod.is_ready)
