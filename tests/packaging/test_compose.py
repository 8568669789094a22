"""docker-compose.yml: its services, and a cluster of the processes that they run."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_testing.deployment import Deployment, wait_for
from raftkv_testing.ports import free_ports
from tests.support.commands import RAFTKV
from tests.support.containers import COMPOSE, Image

pytestmark = pytest.mark.timeout(240)

SERVICES: Mapping[str, Any] = COMPOSE["services"]
NODES = [name for name in SERVICES if name != "secret"]
IMAGE = Image()
HTTP, MANAGEMENT, RAFT = 8080, 6000, 8088


def environment(service: str) -> dict[str, str]:
    """Return the container's environment: the image's variables and the service's."""
    return {**IMAGE.environment, **SERVICES[service].get("environment", {})}


def test_documented_ports_are_published_only_on_loopback() -> None:
    """Clients on 8080 to 8082, management on 6000 to 6002, Raft on 8088 to 8090; none is reachable from the
    network.
    """
    for place, name in enumerate(NODES):
        assert SERVICES[name]["ports"] == [f"127.0.0.1:{port + place}:{port}" for port in (HTTP, MANAGEMENT, RAFT)]
    assert sorted(IMAGE.ports) == sorted((HTTP, MANAGEMENT, RAFT))


def test_each_node_has_its_own_volume_and_reads_the_secret() -> None:
    """Data is in the image's volume, and only the service that creates the secret can write it."""
    assert NODES == ["node1", "node2", "node3"]
    assert IMAGE.volumes == [IMAGE.environment["RAFTKV_NODE__DATA_DIR"]] == ["/data"]
    for name in NODES:
        assert SERVICES[name]["volumes"] == [f"{name}:/data", "secret:/secret:ro"]
    assert SERVICES["secret"]["volumes"] == ["secret:/secret"]
    assert set(COMPOSE["volumes"]) == {*NODES, "secret"}


def test_nodes_depend_on_the_service_that_creates_the_secret() -> None:
    """One command starts them from the source tree without a registry, and they restart after a reboot."""
    for name in NODES:
        assert SERVICES[name]["depends_on"] == {"secret": {"condition": "service_completed_successfully"}}
        assert SERVICES[name]["restart"] == "unless-stopped"
    assert "restart" not in SERVICES["secret"]


def test_only_one_service_builds_the_image_and_the_others_reuse_it() -> None:
    """Several builds of one tag at once can fail, and no registry has the image."""
    found = {name: (each["image"], each.get("build"), each["pull_policy"]) for name, each in SERVICES.items()}
    assert found.pop("secret") == ("raftkv:latest", ".", "build")
    assert set(found.values()) == {("raftkv:latest", None, "never")}


def test_no_service_leaves_an_anonymous_volume() -> None:
    """Each mounts something at every volume of the image."""
    for service in SERVICES.values():
        assert set(IMAGE.volumes) <= {service.get("tmpfs"), *(each.split(":")[1] for each in service["volumes"])}


def test_every_node_lists_all_peers_and_one_bootstraps() -> None:
    """Each environment has the names and Raft ports of all three nodes. Only node1's has BOOTSTRAP."""
    members = ",".join(f"{name}={name}:{RAFT}" for name in NODES)
    for name in NODES:
        own = environment(name)
        assert own["RAFTKV_CLUSTER__MEMBERS"] == members
        assert (own["NODE_ID"], own["RAFTKV_NODE__RAFT_ADVERTISE"]) == (name, f"{name}:{RAFT}")
        assert own.get("BOOTSTRAP") == ("true" if name == "node1" else None)


class Containers:
    """Runs the services as processes. Volumes become folders, and the containers' addresses become free ports of this
    machine.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.raft_ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        self.nodes = {name: Deployment(root / name, storage="lmdb", data=self._volume(name)) for name in NODES}

    def _volume(self, name: str) -> Path:
        path = self.root / "volumes" / name
        path.mkdir(parents=True, exist_ok=True)
        return path

    def wipe(self, name: str) -> None:
        """Remove a node's volume, as `docker volume rm` would."""
        self._volume(name).rename(self.root / f"lost volume of {name}")
        self._volume(name)

    def environment(self, service: str) -> dict[str, str]:
        """Return the container's environment, with local paths and ports."""
        volumes = {
            inside: self._volume(name) for name, inside in (v.split(":")[:2] for v in SERVICES[service]["volumes"])
        }
        moved = {f"{name}:{RAFT}": f"127.0.0.1:{port}" for name, port in self.raft_ports.items()}
        if service in self.nodes:
            node = self.nodes[service]
            moved[f"0.0.0.0:{HTTP}"] = f"127.0.0.1:{node.port}"
            moved[f"0.0.0.0:{MANAGEMENT}"] = f"127.0.0.1:{node.management_port}"
            moved[f"0.0.0.0:{RAFT}"] = f"127.0.0.1:{self.raft_ports[service]}"
        moved |= {inside: str(path) for inside, path in volumes.items()}
        here = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
        return {
            **here,
            **{key: self._moved(value, moved) for key, value in environment(service).items() if key != "PATH"},
        }

    @staticmethod
    def _moved(text: str, moved: Mapping[str, str]) -> str:
        for there, here in moved.items():
            text = text.replace(there, here)
        return text

    def command(self, service: str) -> list[str]:
        """Return ENTRYPOINT and command, using the local installation."""
        assert IMAGE.entrypoint == ["raftkv"]
        words = SERVICES[service].get("command", IMAGE.command)
        moved = {"/secret": str(self._volume("secret"))}
        return [*RAFTKV, *(self._moved(word, moved) for word in words)]

    def run(self, service: str, **more: str) -> subprocess.CompletedProcess[str]:
        """Run a service until it exits."""
        environ = {**self.environment(service), **more}
        return subprocess.run(
            self.command(service), env=environ, capture_output=True, text=True, check=False, timeout=60
        )

    def start(self, *names: str) -> None:
        for name in names:
            node = self.nodes[name]
            with node.log.open("ab") as log:
                node.process = subprocess.Popen(
                    self.command(name), env=self.environment(name), stdout=log, stderr=log, stdin=subprocess.DEVNULL
                )

    def wait_ready(self, *names: str) -> None:
        for name in names:
            self.nodes[name].wait_ready()

    def cluster_ids(self) -> dict[str, str]:
        return {name: node.status()["cluster_id"] for name, node in self.nodes.items() if node.process is not None}

    def is_healthy(self, name: str) -> bool:
        """Run the HEALTHCHECK command."""
        command = [word.replace(f":{HTTP}/", f":{self.nodes[name].port}/") for word in IMAGE.healthcheck]
        assert command[0] == "python"
        return subprocess.run([sys.executable, *command[1:]], capture_output=True, check=False).returncode == 0


@pytest.fixture
def containers(tmp_path: Path) -> Iterator[Containers]:
    made = Containers(tmp_path)
    yield made
    for node in made.nodes.values():
        node.clean_up()


@pytest.mark.long
def test_compose_services_form_a_cluster_without_manual_steps(containers: Containers) -> None:
    """The secret is made once, the nodes find each other, each takes requests, and after all were down they go on."""
    first = containers.run("secret")
    assert first.returncode == 0, first.stderr
    secret = containers.root / "volumes/secret/cluster.secret"
    made = secret.read_bytes()
    assert secret.stat().st_mode & 0o777 == 0o600
    assert not containers.is_healthy("node1")
    containers.start(*NODES)
    containers.wait_ready(*NODES)
    wait_for(lambda: all(map(containers.is_healthy, NODES)), "health of all")
    assert containers.nodes["node3"].served("PUT", "/v1/kv/hello", b"world").status == 204
    for node in containers.nodes.values():
        assert node.served("GET", "/v1/kv/hello").body == b"world"
    [cluster_id] = set(containers.cluster_ids().values())
    for node in containers.nodes.values():
        node.kill_all()
    assert containers.run("secret").returncode == 0
    assert secret.read_bytes() == made
    containers.start(*NODES)
    containers.wait_ready(*NODES)
    assert containers.nodes["node2"].served("GET", "/v1/kv/hello").body == b"world"
    assert set(containers.cluster_ids().values()) == {cluster_id}
    assert [node.stop() for node in containers.nodes.values()] == [0, 0, 0]


def test_service_environments_are_valid_configurations() -> None:
    """The container's own addresses are accepted, although they are open inside it. Without INSECURE each listener is
    refused.
    """
    registry = Registry.discover()
    for name in NODES:
        resolution = load_config(None, environ=environment(name), options={}, registry=registry)
        assert (resolution.config.storage.name, resolution.config.consensus.name) == ("lmdb", "pysyncobj")
        assert resolution.config.node.id == name
        assert {*resolution.config.transports[0].settings["hosts"]} >= {*NODES}
        assert "".join(resolution.warnings).count("is open to the network without a credential") == 2
    for key in ("RAFTKV_TRANSPORT__HTTP__INSECURE", "RAFTKV_TRANSPORT__HTTP__MANAGEMENT_INSECURE"):
        with pytest.raises(ConfigError, match="without a credential"):
            load_config(None, environ={**environment("node1"), key: "false"}, options={}, registry=registry)


@pytest.mark.long
def test_no_node_starts_without_the_secret(containers: Containers) -> None:
    """A node that is started on its own names the missing file."""
    done = containers.run("node1")
    assert done.returncode == 2
    assert "cluster.secret_file: " in done.stderr
    assert "cluster.secret cannot be read: No such file" in done.stderr


@pytest.mark.long
def test_node_with_a_lost_volume_does_not_bootstrap_a_second_cluster(containers: Containers) -> None:
    """BOOTSTRAP is still set for node1. It learns from the others that its cluster exists, refuses to start, and
    explains how to replace it. The others keep serving and keep the data.
    """
    assert containers.run("secret").returncode == 0
    containers.start(*NODES)
    containers.wait_ready(*NODES)
    assert containers.nodes["node1"].served("PUT", "/v1/kv/hello", b"world").status == 204
    ids = set(containers.cluster_ids().values())
    assert len(ids) == 1
    containers.nodes["node1"].kill_all()
    containers.wipe("node1")
    refused = containers.run("node1")
    assert refused.returncode == 3, refused.stderr
    assert "cannot bootstrap" in refused.stderr
    assert set(containers.cluster_ids().values()) == ids
    containers.wait_ready("node2", "node3")
    assert containers.nodes["node2"].served("PUT", "/v1/kv/hello", b"again").status == 204
    assert containers.nodes["node3"].served("GET", "/v1/kv/hello").body == b"again"


@pytest.mark.long
def test_empty_node_waits_for_all_peers_before_it_bootstraps(containers: Containers) -> None:
    """node1 waits until every other node has answered, because it might be the only one that lost its data."""
    assert containers.run("secret").returncode == 0
    containers.start("node1")
    node = containers.nodes["node1"]
    wait_for(
        lambda: "waiting for all nodes in cluster.members to respond before bootstrapping" in node.output(),
        "it says so",
    )
    assert node.process is not None
    assert node.process.poll() is None
    assert not containers.is_healthy("node1")
    containers.start("node2", "node3")
    containers.wait_ready(*NODES)
    assert len(set(containers.cluster_ids().values())) == 1
