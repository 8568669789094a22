"""What the Jobs send to Kubernetes. tests/hosts has a real one."""

from __future__ import annotations

from unittest import mock

from raftkv_ops.chart import kubernetes_client
from raftkv_ops.deploy.pod import Pod


def test_objects_created_by_jobs_are_protected_from_argocd_pruning(tmp_path, monkeypatch):
    """The Secrets and the record have the label by which ArgoCD finds objects to prune."""
    (tmp_path / "namespace").write_text("infra")
    monkeypatch.setattr(kubernetes_client, "_ACCOUNT", tmp_path)
    monkeypatch.setattr(kubernetes_client, "client_context", mock.Mock())
    monkeypatch.setattr(kubernetes_client.OwnNamespace, "_send", send := mock.Mock(return_value=(201, b"")))
    kubernetes_client.OwnNamespace().create("ConfigMap", "c-begun", "c", {})
    _method, _path, document, *_options = send.call_args.args
    assert document["metadata"]["annotations"]["argocd.argoproj.io/sync-options"] == "Prune=false,Delete=false"


def test_unreadable_pod_log_is_requested_once_and_raises_nothing(tmp_path, monkeypatch, capsys):
    """If the pod's host is down, the Job goes on to its own diagnosis at once."""
    (tmp_path / "namespace").write_text("infra")
    monkeypatch.setattr(kubernetes_client, "_ACCOUNT", tmp_path)
    monkeypatch.setattr(kubernetes_client, "client_context", mock.Mock())
    send = mock.Mock(side_effect=[(500, b"the kubelet is unreachable")])
    monkeypatch.setattr(kubernetes_client.OwnNamespace, "_send", send)
    Pod.show_log_and_roll_back(mock.Mock(_namespace=kubernetes_client.OwnNamespace(), place="store-0"))
    assert "the kubelet is unreachable" in capsys.readouterr().out
