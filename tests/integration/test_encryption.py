"""A running cluster changes to TLS and to a new secret, and then to a new authority; a capture shows the result."""

from __future__ import annotations

import base64
import json
import os
import signal
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Literal

import pytest

from raftkv_core.addresses import Address
from raftkv_testing.deployment import DEADLINE_S, Deployment, wait_for
from raftkv_testing.namespaces import Network, entered
from tests.support.capture import capturing
from tests.support.certificates import Authority
from tests.support.cluster import ClusterNode
from tests.support.options import both_transports, section

pytestmark = [pytest.mark.long, pytest.mark.needs("root", "packet_filters")]

KEY, VALUE, TOKEN = b"a-key-to-be-found", b"a value to be found..", b"a-token-to-be-found"
OLD_SECRET, NEW_SECRET = b"the-old-secret-to-be-found", b"the-new-secret-to-be-found"
LARGE = VALUE * 1_000
WRITES = 20

Step = Literal["clear", "both", "tls"]


class Member(ClusterNode):
    """A node with both transports, at one step of the change. Its client follows that step."""

    def __init__(self, root: Path, node_id: str, engine: str, netns: Path, authority: Authority) -> None:
        headers = {"Authorization": f"Bearer {TOKEN.decode()}"}
        super().__init__(root / node_id, node_id=node_id, consensus=engine, etcd=True, headers=headers, netns=netns)
        self.files = authority.issue(self.folder)
        self.raft_port = Address.parse(self.raft).port
        self.step: Step = "clear"
        for name, content in (("tokens", TOKEN), ("old.secret", OLD_SECRET), ("new.secret", NEW_SECRET)):
            (self.folder / name).write_bytes(content)

    def configure_step(self, step: Step, members: list[Member]) -> None:
        """A node that is not among `members` joins the first of them."""
        self.step = step
        listener: dict[str, Any] = {"token_file": "tokens"}
        engine: dict[str, Any] = {}
        if step != "clear":
            listener |= {"tls_cert_file": "certificate.pem", "tls_key_file": "key.pem"}
            engine = {**self.files, "tls_accept_clear_text": step == "both"}
        cluster = {"secret_file": "old.secret" if step == "clear" else "new.secret"}
        if step == "both":
            cluster["previous_secret_file"] = "old.secret"
        options = section("cluster", **cluster) | section(f"consensus.{self.engine}", **engine)
        options |= both_transports(**listener)
        if self in members:
            self.configure(
                {each.node_id: each.raft for each in members}, bootstrap=self is members[0], options=options
            )
        else:
            options |= section("node", join_token_file="tokens", join_ca_file="authority.pem")
            self.configure(join=members[0].management, options=options)

    def open_socket(self) -> socket.socket:
        plain = super().open_socket()
        if self.step == "clear":
            return plain
        context = ssl.create_default_context(cafile=self.files["tls_authority_file"])
        return context.wrap_socket(plain, server_hostname="127.0.0.1")

    def put_large(self, suffix: str) -> None:
        answer = self.served("PUT", f"/v1/kv/{KEY.decode()}-{suffix}", LARGE)
        assert answer.status == 204, answer

    def load(self) -> None:
        """Write and read at both transports."""
        for number in range(WRITES):
            self.put_large(f"{self.node_id}-{number}")
        assert self.served("GET", f"/v1/kv/{KEY.decode()}-{self.node_id}-0").body == LARGE
        body = json.dumps({"key": base64.b64encode(KEY).decode(), "value": base64.b64encode(VALUE).decode()}).encode()
        wait_for(lambda: self.request("POST", "/v3/kv/put", body, port=self.etcd_port).status == 200, "a put")

    def shown_certificates(self) -> set[bytes]:
        """Return what the listeners for clients, management, etcd's clients and members show in TLS 1.3."""
        context = ssl.create_default_context(cafile=self.files["tls_authority_file"])
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(self.files["tls_certificate_file"], self.files["tls_key_file"])
        shown = set()
        for port in (self.port, self.management_port, self.etcd_port, self.raft_port):
            with context.wrap_socket(Deployment.open_socket(self), server_hostname="127.0.0.1") as connection:
                connection.settimeout(DEADLINE_S)
                connection.connect(("127.0.0.1", port))
                shown.add(connection.getpeercert(binary_form=True))
        return shown


@pytest.fixture
def netns() -> Iterator[Path]:
    with Network(["host"]) as network:
        yield network.hosts["host"].netns


@pytest.fixture(params=["pysyncobj", "sidecar"])
def nodes(request: pytest.FixtureRequest, tmp_path: Path, netns: Path) -> Iterator[list[Member]]:
    authority = Authority()
    made = [Member(tmp_path, f"node{number}", request.param, netns, authority) for number in range(1, 5)]
    yield made
    for node in made:
        node.clean_up()


def load(members: list[Member]) -> None:
    with ThreadPoolExecutor() as threads:
        list(threads.map(Member.load, members))


def restart_one_by_one(members: list[Member], step: Step) -> None:
    """While each node is down, the two others must talk to each other, or the write would never end."""
    for node in members:
        assert node.stop() == 0, node.output()
        next(other for other in members if other is not node).put_large(f"{step}-{node.node_id}")
        node.configure_step(step, members)
        node.start()


def test_peer_traffic_is_encrypted_after_a_rolling_switch_to_tls(nodes: list[Member], netns: Path) -> None:
    """The first capture is the control: in clear text it finds what the second one must not."""
    *members, newcomer = nodes
    for node in members:
        node.configure_step("clear", members)
        node.start(wait=False)
    for node in members:
        node.wait_ready()
    with capturing(netns) as clear:
        load(members)
    between_members = b"".join(flow for node in members for flow in clear.sent_to(node.raft_port))
    assert (KEY in between_members, VALUE in between_members) == (True, True)
    assert (TOKEN in clear, base64.b64encode(VALUE) in clear) == (True, True)

    restart_one_by_one(members, "both")
    assert members[0].status()["tls"]["members"] == "both"
    assert "tls_accept_clear_text" in members[0].output()
    restart_one_by_one(members, "tls")
    assert [(each["alarms"], each["warnings"]) for each in map(Member.status, members)] == [([], [])] * 3

    renew_under_another_authority(nodes)

    with capturing(netns) as encrypted:
        newcomer.configure_step("tls", members)
        newcomer.start(wait=False)
        load(members)
        newcomer.wait_ready()
        for step in ("both", "tls"):
            for node in members:
                assert newcomer.served("GET", f"/v1/kv/{KEY.decode()}-{step}-{node.node_id}").body == LARGE
    copies = "streams_installed" if newcomer.engine == "pysyncobj" else "streams_taken"  # reported once a second
    wait_for(lambda: newcomer.status()["figures"]["consensus"][copies] >= 1, "the count of the copy")
    assert max(map(len, encrypted.sent_to(newcomer.raft_port))) > 3 * WRITES * len(LARGE), "the snapshot"
    assert encrypted.sent_to(members[0].management_port), "the request to join"
    for text in (KEY, VALUE, TOKEN, OLD_SECRET, NEW_SECRET):
        assert text not in encrypted
        assert base64.b64encode(text) not in encrypted

    with entered(netns), socket.create_connection(("127.0.0.1", newcomer.raft_port), DEADLINE_S) as plain:
        assert plain.recv(100) == b"", "a caller in clear text gets no challenge"


def renew_under_another_authority(nodes: list[Member]) -> None:
    """Replace all files without a restart. The newcomer's join then shows that members trust the new authority."""
    *members, _newcomer = nodes
    pids = [node.pids() for node in members]
    authority = Authority("next")
    authority.issue(members[0].folder, days=3)
    wait_for(lambda: "expires on" in str(members[0].status()["alarms"]), "the alarm")
    metrics = members[0].served("GET", "/metrics").body.decode()
    assert (
        0 < float(metrics.partition("\nraftkv_node_figures_tls_certificate_left_seconds ")[2].split()[0]) < 4 * 86_400
    )
    assert float(metrics.partition("\nraftkv_node_figures_tls_certificates_ending ")[2].split()[0]) > 0
    for node in nodes:
        authority.issue(node.folder)
    for pid in pids[0]:  # as `systemctl kill` does
        os.kill(pid, signal.SIGHUP)
    wait_for(lambda: "SIGHUP" in members[0].output(), "the answer to SIGHUP")
    for node in members:
        assert node.shown_certificates() == {ssl.PEM_cert_to_DER_cert((node.folder / "certificate.pem").read_text())}
    wait_for(lambda: not members[0].status()["alarms"], "the end of the alarm")
    assert [node.pids() for node in members] == pids
