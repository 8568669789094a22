"""Creates the chart's Secrets once, and renews the certificate that it issued.

    NAME-credentials   cluster.secret, admin.token
    NAME-tls           ca.pem, node.pem, node.key
    NAME-authority     ca.pem, ca.key; no node mounts it

The first two are those of `raftkv init --kubernetes`, so the chart takes over such a cluster with its secrets.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from raftkv_core.config.cluster_secret import fresh_secret
from raftkv_core.errors import RaftkvError
from raftkv_ops.chart.kubernetes_client import OwnNamespace
from raftkv_ops.deploy.rollout import say
from raftkv_ops.init.certificates import Authority, new_key
from raftkv_ops.init.cluster_directory import CHAIN, KEY, ROOT, ROOT_KEY, TOKEN, Files
from raftkv_ops.init.kubernetes import certified_hosts
from raftkv_server.auth.token_format import make_token
from raftkv_server.cli.config_rendering import SECRET_FILE

__all__ = ["Secrets"]

RENEW_AFTER: Final = timedelta(days=240)
"""Age at which a one-year certificate is renewed. This leaves four months to retry failed renewals."""


class Secrets:
    """The Secrets of one cluster. Methods raise RaftkvError."""

    def __init__(self, namespace: OwnNamespace, name: str) -> None:
        self._namespace = namespace
        self._name = name

    def make_credentials(self) -> None:
        if not self._read("credentials"):
            self._refuse_if_in_use("credentials")
            self._create("credentials", {SECRET_FILE: fresh_secret(), TOKEN: make_token() + b"\n"})

    def make_certificate(self, more_hosts: Sequence[str]) -> None:
        """Issue the nodes' TLS certificate into its Kubernetes Secret, or renew it. The first call creates a CA."""
        tls_files = self._read("tls")
        ca_files = self._read("authority")
        if tls_files and not ca_files:
            raise RaftkvError(
                f"the Secret {self._name}-tls cannot be renewed without its CA. Create the Secret "
                f"{self._name}-authority with {ROOT} and {ROOT_KEY}, or name a certificate in tls.existingSecret"
            )

        ca = self._load_authority(ca_files) if ca_files else self._make_authority()
        hosts = [*certified_hosts(self._name, self._namespace.name), *more_hosts]
        if tls_files:
            self._renew_if_needed(tls_files, ca, hosts)
        else:
            key = new_key()
            self._create("tls", {ROOT: ca.root, CHAIN: ca.issue(self._name, hosts, key), KEY: key})

    def _renew_if_needed(self, tls_files: Files, ca: Authority, hosts: Sequence[str]) -> None:
        """Renew the certificate if it is old, lacks a host, or has an outdated CA certificate beside it.

        Renewal keeps the private key, and nodes reload the certificate without a restart.
        """
        trusted_roots = ca.updated_in(tls_files[ROOT])
        if trusted_roots is None:
            raise RaftkvError(
                f"the nodes would refuse certificates from the CA in Secret {self._name}-authority: its root "
                f"certificate is not in {ROOT} of Secret {self._name}-tls; nothing was changed. Restore the previous "
                "CA, or append the new root certificate to that file"
            )
        if ca.root not in tls_files[ROOT] or not ca.is_fresh(tls_files[CHAIN], hosts, RENEW_AFTER):
            self._change("tls", {ROOT: trusted_roots, CHAIN: ca.issue(self._name, hosts, tls_files[KEY])})

    def _make_authority(self) -> Authority:
        self._refuse_if_in_use("tls")
        key = new_key()
        authority = Authority.create(self._name, key)
        self._create("authority", {ROOT: authority.root, ROOT_KEY: key})
        return authority

    def _load_authority(self, files: Files) -> Authority:
        names = (f"{file} of the Secret {self._name}-authority" for file in (ROOT, ROOT_KEY))
        authority = Authority.parse(files.get(ROOT, b""), files.get(ROOT_KEY, b""), *names)
        if authority.ends_soon and len(authority.chain) == 1:
            old_end = authority.expires
            authority = authority.extended()
            self._change("authority", {ROOT: authority.root})
            say(f"the CA's validity was extended; give the new {ROOT} to the clients before {old_end:%Y-%m-%d}")
        return authority

    def _refuse_if_in_use(self, suffix: str) -> None:
        """Refuse to create a missing Secret anew while pods are ready.

        The nodes would get the new files, and could not reach each other after a restart.
        """
        if self._namespace.get(f"statefulset/{self._name}").get("status", {}).get("readyReplicas"):
            raise RaftkvError(
                f"the Secret {self._name}-{suffix} is missing while the cluster runs; nothing was changed. Create it "
                "again from the files in a pod's /etc/raftkv. Or, for a new one, stop all pods with `kubectl scale "
                f"statefulset {self._name} --replicas 0`, and upgrade again"
            )

    def _read(self, suffix: str) -> Files:
        found = self._namespace.get(f"secret/{self._name}-{suffix}")
        return {file: b64decode(text) for file, text in found.get("data", {}).items()}

    def _create(self, suffix: str, files: Files) -> None:
        self._namespace.create("Secret", f"{self._name}-{suffix}", self._name, _encode(files))
        say(f"made the Secret {self._name}-{suffix}")

    def _change(self, suffix: str, files: Files) -> None:
        self._namespace.patch(f"secret/{self._name}-{suffix}", {"data": _encode(files)})
        say(f"renewed the Secret {self._name}-{suffix}")


def _encode(files: Files) -> dict[str, str]:
    return {file: b64encode(content).decode() for file, content in files.items()}
