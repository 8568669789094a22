"""Real nodes for one generated row, and the connections to them."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Any

from raftkv_backup.cli_operations import make_key

from plugins.auth_jwt.tests import issuer as jwts
from plugins.transport_etcd.tests.clients import Grpc
from raftkv_client import Client
from raftkv_core.addresses import Address
from raftkv_testing.ports import free_ports
from tests.configurations.generator import SHAPE, Row
from tests.support.certificates import Authority
from tests.support.cluster import PATIENCE_S, ClusterNode
from tests.support.options import section

ADMIN_TOKEN = "the-token-of-the-admin"
JWT_USER = "deploy"


class Cluster:
    """The nodes, which are not started yet. `configure` writes their files for a row of the same shape."""

    def __init__(self, folder: Path, row: Row, issuer: jwts.Issuer) -> None:
        self.folder = folder
        self.row = row
        self._issuer = issuer
        self._peer_tls = Authority().issue(folder, ["127.0.0.1", "localhost"])
        self.ca_file = str(folder / "authority.pem") if row["clients"] == "tls" else None
        self.token = {"open": "", "jwt": jwts.token().decode()}.get(row["clients"], ADMIN_TOKEN)

        backup_key, self._recipient = make_key()
        for name, text in {"backup.key": backup_key, "tokens": ADMIN_TOKEN, "secret": "s" * 32}.items():
            (folder / name).write_text(f"{text}\n")
        (folder / "backups").mkdir()

        count = 1 if row["members"] == "one" else 3
        self.nodes = [self._make_node(f"node{number}") for number in range(1, count + 1)]
        self._sidecar_ports = {node: free_ports(2) for node in self.nodes}
        self.configure(row)

    def _make_node(self, node_id: str) -> ClusterNode:
        return ClusterNode(
            self.folder / node_id,
            node_id=node_id,
            storage=self.row["storage"],
            consensus=self.row["consensus"],
            etcd=True,
            data=self.folder / node_id / self.row["data_dir"],
            environ={"OTEL_TRACES_EXPORTER": "none"},
        )

    def configure(self, row: Row) -> None:
        self.row = row
        first = self.nodes[0]
        for node in self.nodes:
            options = {**self._varied_options(), **self._plugin_options(node), **self._credential_options()}
            if row["members"] in ("one", "listed"):
                members = {each.node_id: each.raft for each in self.nodes}
                node.configure(members, bootstrap=node is first, options=options)
            elif node is first:
                node.configure(bootstrap=True, options=options)
            else:
                node.configure(join=first.management, options=options | self._join_options(node))

    def _varied_options(self) -> dict[str, Any]:
        """Return the row's options, adjusted where the product refuses a combination."""
        options = {name: value for name, value in self.row.items() if name not in SHAPE}
        options = {name: list(value) if isinstance(value, tuple) else value for name, value in options.items()}
        options["log.unsafe"] = not options["log.sync"]
        if body_bytes := options.get("transport.http.body_bytes_max"):
            options["transport.http.bodies_bytes_max"] = max(body_bytes, options["transport.http.bodies_bytes_max"])
        if self.row["peers"] != "tls":
            options.pop(f"consensus.{self.row['consensus']}.tls_accept_clear_text", None)
        if options["write_check.use"] or self.row["clients"] == "jwt":  # the sidecar's listeners would bypass both
            options["consensus.sidecar.tcp"] = False
        return options

    def _plugin_options(self, node: ClusterNode) -> dict[str, Any]:
        node_port, sidecar_port = self._sidecar_ports[node]
        options = {
            "transport.use": list(self.row["transport"]),
            "security.audit_file": "audit.log",
            "consensus.sidecar.node_bind": f"127.0.0.1:{node_port}",
            "consensus.sidecar.sidecar_bind": f"127.0.0.1:{sidecar_port}",
        }
        if self.row["service"]:
            options["service.use"] = ["backup"]
            options |= section("service.backup", target=self.folder / "backups", recipients=[self._recipient])
        return options

    def _credential_options(self) -> dict[str, Any]:
        clients, peers = self.row["clients"], self.row["peers"]
        listener: dict[str, Any] = {}
        options: dict[str, Any] = {}
        if clients != "open":
            listener["token_file"] = self.folder / "tokens"
        if clients == "tls":
            listener |= {"tls_cert_file": self.folder / "certificate.pem", "tls_key_file": self.folder / "key.pem"}
        if clients == "jwt":
            listener["access"] = "names"
            options["sign_in.use"] = ["jwt"]
            options |= section("sign_in.jwt", **jwts.table(jwks_url=self._issuer.url))
        for transport in self.row["transport"]:
            options |= section(f"transport.{transport}", **listener)
        if clients != "open" and self.row["consensus"] == "sidecar":
            options["consensus.sidecar.token_file"] = listener["token_file"]

        if peers != "open":
            options["cluster.secret_file"] = self.folder / "secret"
        if peers == "tls":
            options |= section(f"consensus.{self.row['consensus']}", **self._peer_tls)
        return options

    def _join_options(self, node: ClusterNode) -> dict[str, Any]:
        return section(
            "node",
            join_as_observer=self.row["members"] == "with an observer" and node is self.nodes[-1],
            join_token_file=self.folder / "tokens" if self.token else None,
            join_ca_file=self.ca_file,
        )

    def client(self, *nodes: ClusterNode) -> Client:
        urls = [f"127.0.0.1:{node.port}" for node in nodes]
        return Client(urls, token=self.token or None, ca_file=self.ca_file, timeout=PATIENCE_S)

    def etcd_client(self, node: ClusterNode) -> Grpc:
        trust = None
        if self.ca_file:
            trust = ssl.create_default_context(cafile=self.ca_file)
            trust.set_alpn_protocols(["h2"])
        return Grpc(Address.parse(node.etcd_address), token=self.token, tls=trust)

    def close(self) -> None:
        for node in self.nodes:
            node.clean_up()
