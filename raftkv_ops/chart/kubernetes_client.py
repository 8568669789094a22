"""A minimal in-cluster Kubernetes API client, authenticated by the pod's service account.

The Jobs need six kinds of objects and four verbs. The official client would add a dozen libraries to the image.
"""

from __future__ import annotations

import json
import os
import secrets
import time
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final

from raftkv_core.authorities import client_context
from raftkv_ops.deploy.pod import LOG_TIMEOUT_S, Namespace
from raftkv_ops.deploy.rollout import POLL_INTERVAL_S, CommandFailed

__all__ = ["OwnNamespace"]

_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_GROUPS: Final = {"statefulset": "apis/apps/v1", "poddisruptionbudget": "apis/policy/v1"}
_NO_PRUNE_ANNOTATIONS: Final = {
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
}
"""Annotations that prevent pruning: ArgoCD may claim any object with the release's label, and delete it if no
manifest defines it.
"""
_REQUEST_TIMEOUT_S: Final = 30.0
_RETRY_S: Final = 120.0
"""How long a request is retried while the API is unreachable or busy, or a disruption budget rejects it."""


class OwnNamespace(Namespace):
    """API client for the Kubernetes namespace in which this pod runs."""

    def __init__(self) -> None:
        super().__init__((_ACCOUNT / "namespace").read_text().strip())
        self._tls = client_context(_ACCOUNT / "ca.crt")

    def get(self, name: str) -> dict[str, Any]:
        return dict(json.loads(self._request("GET", self._path(name)) or "{}"))

    def delete(self, name: str) -> None:
        self._request("DELETE", self._path(name))

    def post(self, path: str, document: Any) -> None:
        self._request("POST", path, document)

    def read_log(self, pod: str, lines: int) -> bytes:
        path = f"{self._path(f'pod/{pod}')}/log?container=raftkv&tailLines={lines}"
        # Kubernetes responds with status 500 for as long as the pod's host is down, so retries would not help.
        return self._request("GET", path, retry_s=0, timeout_s=LOG_TIMEOUT_S)

    def create(self, kind: str, name: str, instance: str, data: dict[str, str]) -> None:
        """Create a Secret or ConfigMap; fail if it has other values for these keys.

        This uses server-side apply, which an RBAC Role can restrict to certain names, unlike a POST. A unique field
        manager ensures that nothing is overwritten.
        """
        labels = {"app.kubernetes.io/name": "raftkv", "app.kubernetes.io/instance": instance}
        metadata = {"name": name, "labels": labels, "annotations": _NO_PRUNE_ANNOTATIONS}
        document = {"apiVersion": "v1", "kind": kind, "metadata": metadata, "data": data}
        path = f"{self._path(f'{kind.lower()}/{name}')}?fieldManager=raftkv-{secrets.token_hex(4)}"
        self._request("PATCH", path, document, "application/apply-patch+yaml")

    def patch(self, name: str, changes: dict[str, Any]) -> None:
        self._request("PATCH", self._path(name), changes, "application/merge-patch+json")

    def _path(self, name: str) -> str:
        kind, _, rest = name.partition("/")
        return f"/{_GROUPS.get(kind, 'api/v1')}/namespaces/{self.name}/{kind}s/{rest}"

    def _request(
        self,
        method: str,
        path: str,
        document: Any = None,
        media_type: str = "application/json",
        *,
        retry_s: float = _RETRY_S,
        timeout_s: float = _REQUEST_TIMEOUT_S,
    ) -> bytes:
        """Send a request to the Kubernetes API, with retries while it is unavailable, and return the response's body.

        Returns b"" if the object to get or delete does not exist. Raises CommandFailed.
        """
        deadline = time.monotonic() + retry_s
        while True:
            try:
                status, body = self._send(method, path, document, media_type, timeout_s)
            except (OSError, HTTPException) as error:
                # A failed connection is retried like an unavailable server.
                status = HTTPStatus.SERVICE_UNAVAILABLE
                body = repr(error).encode()

            is_success = status < HTTPStatus.MULTIPLE_CHOICES
            if is_success:
                return body
            is_get_or_delete = document is None
            if status == HTTPStatus.NOT_FOUND and is_get_or_delete:
                return b""

            is_transient = status == HTTPStatus.TOO_MANY_REQUESTS or status >= HTTPStatus.INTERNAL_SERVER_ERROR
            if not is_transient or time.monotonic() >= deadline:
                raise CommandFailed(f"Kubernetes refuses {method} {path}: {body.decode(errors='replace')}")
            time.sleep(POLL_INTERVAL_S)

    def _send(self, method: str, path: str, document: Any, media_type: str, timeout_s: float) -> tuple[int, bytes]:
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        port = int(os.environ["KUBERNETES_SERVICE_PORT"])
        # The token is read for each request, because the kubelet replaces it every hour.
        token = (_ACCOUNT / "token").read_text().strip()
        connection = HTTPSConnection(host, port, timeout=timeout_s, context=self._tls)
        try:
            body = None if document is None else json.dumps(document)
            connection.request(method, path, body, {"Authorization": f"Bearer {token}", "Content-Type": media_type})
            answer = connection.getresponse()
            return answer.status, answer.read()
        finally:
            connection.close()
