"""The nodes of `formation.py`: each runs on a host of its own, at the same ports, with a token and perhaps TLS."""

from __future__ import annotations

import os
import signal
import socket
import ssl
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftkv_testing.deployment import Answer
from raftkv_testing.namespaces import Network
from tests.robustness.client import ADMIN_TOKEN, AS_ADMIN
from tests.robustness.formation_plans import ALL_NODES, NOWHERE
from tests.support.certificates import Authority
from tests.support.cluster import ClusterNode
from tests.support.options import section, set_options

__all__ = ["FormingNode", "Site"]

CLIENT_PORT, MANAGEMENT_PORT, RAFT_PORT = 8080, 6000, 8088
UNUSED_HOST_NUMBER = 200
REQUEST_TIMEOUT_S = 3.0


class Site:
    """What the nodes of one scenario share: the network, the secrets, a CA, and a hosts file with `ALL_NODES`."""

    def __init__(self, folder: Path, network: Network, engine: str, *, has_tls: bool) -> None:
        self.folder = folder
        self.network = network
        self.engine = engine
        self.authority = Authority() if has_tls else None
        (folder / "secret").write_text("the secret of the cluster that forms\n")
        (folder / "tokens").write_text(ADMIN_TOKEN)
        aliases = "".join(f"{host.address} {ALL_NODES}\n" for host in network.hosts.values())
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{aliases}")

    def host_of(self, target: str) -> str:
        """Return the IP address or name of a machine, of `NOWHERE`, or of `ALL_NODES`."""
        if target == NOWHERE:
            return str(self.network.hosts["node1"].address + UNUSED_HOST_NUMBER)
        return target if target == ALL_NODES else str(self.network.hosts[target].address)


class FormingNode(ClusterNode):
    """A node that can be paused. Its queries return nothing if the node does not respond promptly."""

    def __init__(self, site: Site, machine: str, node_id: str) -> None:
        ip = site.host_of(machine)
        super().__init__(
            site.folder / node_id,
            node_id=node_id,
            consensus=site.engine,
            bootstrap=False,
            raft=f"{ip}:{RAFT_PORT}",
            netns=site.network.hosts[machine].netns,
            headers=AS_ADMIN,
        )
        self.machine = machine
        self.join_addr: tuple[str, ...] = ()
        self.is_observer = False
        self.is_paused = False
        self.port, self.management_port = CLIENT_PORT, MANAGEMENT_PORT
        self._site = site
        self._tls: ssl.SSLContext | None = None

        with_own_hosts_file = 'mount --bind "$0" /etc/hosts && exec "$@"'
        self.enter += ("unshare", "--mount", "sh", "-c", with_own_hosts_file, str(site.folder / "hosts"))
        tokens = site.folder / "tokens"
        listeners = section(
            "transport.http",
            bind=f"127.0.0.1:{CLIENT_PORT}",
            management_bind=f"0.0.0.0:{MANAGEMENT_PORT}",
            hosts=[ALL_NODES],
            token_file=tokens,
        )
        set_options(self, {**listeners, "cluster.secret_file": site.folder / "secret"})
        if site.authority is not None:
            self._enable_tls(site.authority.issue(self.folder, ("127.0.0.1", ip, ALL_NODES)))

    def _enable_tls(self, files: dict[str, str]) -> None:
        listeners = section(
            "transport.http", tls_cert_file=files["tls_certificate_file"], tls_key_file=files["tls_key_file"]
        )
        set_options(self, listeners | section(f"consensus.{self.engine}", **files))
        self._tls = ssl.create_default_context(cafile=files["tls_authority_file"])

    def set_join_addr(self, targets: Iterable[str]) -> None:
        self.join_addr = tuple(targets)
        options = section(
            "node",
            join_addr=", ".join(f"{self._site.host_of(each)}:{MANAGEMENT_PORT}" for each in self.join_addr),
            join_token_file=self._site.folder / "tokens",
            join_ca_file=self.folder / "authority.pem" if self._tls else None,
            join_as_observer=self.is_observer,
        )
        set_options(self, options)

    def open_socket(self) -> socket.socket:
        plain = super().open_socket()
        return self._tls.wrap_socket(plain, server_hostname="127.0.0.1") if self._tls else plain

    # ---------------------------------------------------------------- faults

    @property
    def is_running(self) -> bool:
        process = self.process
        return process is not None and process.poll() is None and not self.is_paused

    def pause(self) -> None:
        """Freeze the node like a suspended machine: its connections stay open, and nothing responds."""
        self.is_paused = True
        self._signal_all(signal.SIGSTOP)
        # The second pass reaches processes that were being started during the first.
        self._signal_all(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal_all(signal.SIGCONT)
        self.is_paused = False

    def _signal_all(self, number: int) -> None:
        for pid in self.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    # ---------------------------------------------------------------- queries

    def try_request(self, method: str, path: str, body: bytes | None = None, **arguments: Any) -> Answer:
        """Send a request. The status of the result is 0 if there was no response."""
        try:
            return self.request(method, path, body, **{"timeout_s": REQUEST_TIMEOUT_S, **arguments})
        except OSError as error:
            return Answer(0, repr(error).encode(), {})

    def try_status(self) -> dict[str, Any]:
        answer = self.try_request("GET", "/v1/status")
        return answer.json() if answer.status == 200 else {}

    def is_ready(self) -> bool:
        return self.try_request("GET", "/readyz").status == 200

    def complaint(self) -> str:
        """Return what an operator would read: why the node is not ready, or its last output if it has exited."""
        if self.is_running:
            return self.try_request("GET", "/readyz").body.decode().strip()
        return self.output()[-1_500:] if self.log.exists() else ""
