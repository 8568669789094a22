"""A real kube-apiserver on loopback, for tests with `needs("kubernetes")`.

    with Apiserver(tmp_path, "http://127.0.0.1:2379") as server:
        server.kubectl("get", "namespaces")

It keeps its objects in whatever speaks etcd's protocol at that URL. No controller, scheduler or kubelet runs.
"""

from __future__ import annotations

import json
import secrets
import ssl
import subprocess
from collections.abc import Sequence
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

from raftkv_ops.init.certificates import Authority, new_key
from raftkv_testing.deployment import DEADLINE_S, wait_for
from raftkv_testing.ports import free_ports

__all__ = ["Apiserver"]


class Apiserver:
    """Runs during a `with` block. `options` are added to its command line, such as `--etcd-cafile=…`."""

    def __init__(self, folder: Path, etcd_urls: str, options: Sequence[str] = ()) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.port = free_ports(1)[0]
        self.log = folder / "apiserver.log"
        self.kubeconfig = folder / "kubeconfig"
        """Gives all rights; for kubectl, controllers and schedulers."""
        self.key_file = folder / "apiserver.key"
        """For TLS, and to sign the tokens of service accounts."""
        self.token = secrets.token_hex(16)
        self._write_credentials()
        self._command = [
            "kube-apiserver",
            f"--etcd-servers={etcd_urls}",
            *("--bind-address=127.0.0.1", f"--secure-port={self.port}"),
            *("--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),  # which would refuse loopback
            *(f"--tls-cert-file={folder / 'apiserver.pem'}", f"--tls-private-key-file={self.key_file}"),
            *(
                f"--service-account-key-file={folder / 'apiserver.pem'}",
                f"--service-account-signing-key-file={self.key_file}",
            ),
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-cluster-ip-range=10.96.0.0/16",
            *(f"--token-auth-file={folder / 'tokens.csv'}", "--authorization-mode=RBAC"),
            *options,
        ]

    def __enter__(self) -> Apiserver:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log, cwd=self.folder)
        try:
            wait_for(self.is_ready, "kube-apiserver is ready", 2 * DEADLINE_S)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        self.process.kill()  # it keeps nothing, and an orderly stop waits for a minute
        self.process.wait()

    def is_ready(self) -> bool:
        assert self.process.poll() is None, self.log.read_text()[-3000:]
        context = ssl.create_default_context(cafile=self.folder / "ca.pem")
        connection = HTTPSConnection("127.0.0.1", self.port, timeout=DEADLINE_S, context=context)
        try:
            connection.request("GET", "/readyz", headers={"Authorization": f"Bearer {self.token}"})
            return connection.getresponse().status == 200
        except (OSError, HTTPException):
            return False
        finally:
            connection.close()

    def kubectl(self, *words: str | Path, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        command = ["kubectl", f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.folder / 'cache'}", *words]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert not (check and done.returncode), done.stderr
        return done

    def _write_credentials(self) -> None:
        authority, key = Authority.create("kubernetes", new_key()), new_key()
        self.key_file.write_bytes(key)
        (self.folder / "ca.pem").write_bytes(authority.root)
        (self.folder / "apiserver.pem").write_bytes(authority.issue("apiserver", ["127.0.0.1"], key))
        (self.folder / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": "ca.pem"}
        configuration = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(configuration))
