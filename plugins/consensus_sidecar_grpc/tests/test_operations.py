"""An operator's commands work with this engine."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_ports
from tests.integration.operations import Operations
from tests.support.cluster import Nodes
from tests.support.options import section

DAY_S = 86_400
AUTHORITY = """
[ca]
default_ca = ours
[ours]
database = index
new_certs_dir = .
rand_serial = yes
default_md = sha256
policy = anything
copy_extensions = copy
[anything]
commonName = supplied
"""


def issue(folder: Path, days_left: int) -> None:
    """Write `key.pem`, and `certificate.pem`: its own authority, a year old, for 127.0.0.1."""
    start, end = (time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() + d * DAY_S)) for d in (-365, days_left))
    (folder / "ca.cnf").write_text(AUTHORITY)
    (folder / "index").write_text("")
    for command in (
        "req -newkey ed25519 -nodes -keyout key.pem -out request -subj /CN=node -addext subjectAltName=IP:127.0.0.1",
        f"ca -batch -config ca.cnf -selfsign -keyfile key.pem -in request -out certificate.pem -startdate {start} "
        f"-enddate {end}",
    ):
        subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)


@pytest.mark.long
class TestOperations(Operations):
    """With LMDB."""

    engine = "sidecar"

    def test_cluster_recovers_after_all_ports_change(self, nodes: Nodes) -> None:
        """Every member is stopped and started with another address, as with `raftkv up --http-port`."""
        cluster = nodes.make("node1", "node2", "node3")
        for moves in (False, True):
            for node in cluster if moves else ():
                assert node.stop() == 0, node.output()
                node.raft = f"127.0.0.1:{free_ports(1)[0]}"
            for node in cluster:
                node.configure(nodes.addresses(), bootstrap=node is cluster[0])
                node.start(wait=False)
            for node in cluster:
                node.wait_ready()
                node.put(f"{node.node_id}-{moves}", b"value")
        assert cluster[0].get("node3-False") == b"value"
        assert {name: each["address"] for name, each in cluster[0].members().items()} == nodes.addresses()
        assert {each["address"] for each in cluster[1].status()["members"]} == set(nodes.addresses().values())

    @pytest.mark.needs("openssl")
    def test_expiring_certificates_are_reported_and_can_be_renewed(self, nodes: Nodes, tmp_path: Path) -> None:
        """Log and metrics warn first. After the end, a restarted member names the cause, and new files let it back
        in without another restart."""
        issue(tmp_path, 3)
        key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
        tls = section(
            "consensus.sidecar", tls_key_file=key, tls_certificate_file=certificate, tls_authority_file=certificate
        )
        one, two, three = cluster = nodes.make("node1", "node2", "node3")
        for node in cluster:
            node.configure(nodes.addresses(), bootstrap=node is one, options=tls)
            node.start(wait=False)
        for node in cluster:
            node.wait_ready()
            node.wait_for_output("expires soon")
        metrics = two.request("GET", "/metrics").body.decode()
        left_s = metrics.partition("\nraftkv_node_figures_consensus_certificate_left_seconds ")[2].split()[0]
        assert 2 * DAY_S < float(left_s) <= 3 * DAY_S

        issue(tmp_path, -1)
        one.wait_for_output("has expired")
        assert three.stop() == 0, three.output()
        three.start(wait=False)
        wait_for(three.ready_status, "its listener")
        wait_for(lambda: b"has expired" in three.request("GET", "/readyz?verbose").body, "the cause")

        issue(tmp_path, 100)
        three.wait_ready()
        three.put("key", b"value")
        assert one.get("key") == b"value"
