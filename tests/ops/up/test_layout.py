"""The folder of `raftkv up`: what it creates, reuses and refuses. Also the port checks before a start."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pytest

from raftkv_core.addresses import Address
from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError, DataDirectoryError, DirectoryLocked, PluginError
from raftkv_core.hookspecs import ConsensusPlugin, Listener, TransportPlugin
from raftkv_core.registry import Registry
from raftkv_ops.up import command as up_module
from raftkv_ops.up import ports
from raftkv_ops.up.layout import ClusterOptions, Node, lay_out, wipe
from raftkv_ops.up.member import LocalMember
from raftkv_ops.up.view import Row
from raftkv_server.process.address_wait import Bound, bound
from raftkv_server.process.datadir import DirectoryLock, Layout
from raftkv_server.process.python_build import PythonBuild
from raftkv_testing.ports import free_http_port, free_ports
from raftkv_testing.registry import registry_of


class FakeHttp(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Two listeners."""

    bind: Annotated[str, msgspec.Meta(description="clients")] = "127.0.0.1:8080"
    management_bind: Annotated[str, msgspec.Meta(description="members")] = "127.0.0.1:6000"
    rows: Annotated[int, msgspec.Meta(description="something else")] = 7


HTTP = TransportPlugin(
    name="http",
    settings=FakeHttp,
    command=lambda _settings: ["false"],
    listeners=lambda settings: [Listener("http", settings.bind), Listener("management", settings.management_bind)],
)


RAFT = ConsensusPlugin(
    name="raft",
    load="no.such:Engine",
    capabilities=lambda _settings: frozenset({"replicated"}),
)


class FakeNeighbours(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """An engine that listens at two addresses of its own."""

    one_bind: Annotated[str, msgspec.Meta(description="first")] = "127.0.0.1:50051"
    other_bind: Annotated[str, msgspec.Meta(description="second")] = "127.0.0.1:50052"


@pytest.fixture
def alone() -> Registry:
    """HTTP and what the core brings: nothing that replicates."""
    return registry_of(HTTP)


@pytest.fixture
def replicated() -> Registry:
    return registry_of(HTTP, RAFT)


def laid_out(root: Path, registry: Registry, environ: Mapping[str, str] | None = None, **wanted: Any) -> list[Node]:
    return lay_out(root, ClusterOptions(**wanted), registry, environ or {})


def ports_of(nodes: list[Node], registry: Registry) -> dict[str, list[int]]:
    """Return the ports by listener, in the order of the nodes."""
    found: dict[str, list[int]] = {}
    for node in nodes:
        for each in bound(node.config, registry):
            found.setdefault(each.what, []).append(each.address.port)
    return found


def begun(nodes: list[Node]) -> None:
    """Create the files that a node leaves after it has run."""
    for node in nodes:
        (Layout(node.config.node.data_dir).log).mkdir(parents=True)
        (Layout(node.config.node.data_dir).log / "000000000001.segment").touch()


def test_default_is_one_node_without_a_replicating_engine(tmp_path: Path, alone: Registry) -> None:
    """Without an engine that replicates the default is one node on solo, with the usual ports."""
    nodes = laid_out(tmp_path, alone)
    assert [node.name for node in nodes] == ["node1"]
    assert nodes[0].config.consensus.name == "solo"
    assert nodes[0].config.node.bootstrap
    assert ports_of(nodes, alone) == {"http": [8080], "management": [6000]}


def test_default_is_three_nodes_with_a_replicating_engine(tmp_path: Path, replicated: Registry) -> None:
    """With one, the default is three nodes that know each other, on the ports of the documentation."""
    nodes = laid_out(tmp_path, replicated)
    assert [node.name for node in nodes] == ["node1", "node2", "node3"]
    assert ports_of(nodes, replicated) == {
        "http": [8080, 8081, 8082],
        "management": [6000, 6001, 6002],
        "raft": [8088, 8089, 8090],
    }
    assert len({node.config.cluster.id for node in nodes}) == 1
    assert len(nodes[0].config.cluster.id) == 32
    for node in nodes:
        assert node.config.cluster.members == {n.name: n.config.node.raft_bind for n in nodes}
    assert [node.config.node.bootstrap for node in nodes] == [True, False, False]
    assert len({node.config.node.data_dir for node in nodes}) == 3


def test_changing_the_management_port_does_not_move_other_ports(tmp_path: Path, replicated: Registry) -> None:
    """It can be set at the first run or later, and no other port moves with it."""
    nodes = laid_out(tmp_path, replicated, http_port=9080, management_port=9180)
    there = ports_of(nodes, replicated)
    assert (there["http"], there["management"]) == ([9080, 9081, 9082], [9180, 9181, 9182])
    then = ports_of(laid_out(tmp_path, replicated, management_port=9280), replicated)
    assert then == {**there, "management": [9280, 9281, 9282]}


def test_etcd_port_option_enables_the_etcd_transport(tmp_path: Path) -> None:
    """The option works at the first run or later. Later runs keep the port, even if all other ports move."""
    from raftkv_transport_etcd.plugin import ETCD

    registry = registry_of(HTTP, RAFT, ETCD)
    plain = ports_of(laid_out(tmp_path / "later", registry), registry)
    assert "etcd" not in plain
    for folder in (tmp_path / "later", tmp_path / "at once"):
        assert ports_of(laid_out(folder, registry, etcd_port=2379), registry) == {**plain, "etcd": [2379, 2380, 2381]}
    moved = ports_of(laid_out(tmp_path / "later", registry, http_port=9080), registry)
    assert (moved["http"], moved["etcd"]) == ([9080, 9081, 9082], [2379, 2380, 2381])
    assert ports_of(laid_out(tmp_path / "later", registry, etcd_port=2479), registry) == {
        **moved,
        "etcd": [2479, 2480, 2481],
    }


def test_busy_etcd_port_error_names_its_option(tmp_path: Path) -> None:
    """--http-port would not move it, and a real etcd is often there."""
    from raftkv_transport_etcd.plugin import ETCD

    registry = registry_of(HTTP, ETCD)
    with socket.create_server(("127.0.0.1", free_ports(1)[0])) as taken:
        nodes = laid_out(tmp_path, registry, http_port=free_http_port(1), etcd_port=taken.getsockname()[1])
        with pytest.raises(
            ConfigError, match=r"node1 \(etcd\) cannot listen .* move these ports with --etcd-port \d+"
        ):
            ports.check(nodes, registry)


def test_engine_specific_ports_differ_on_each_node(tmp_path: Path) -> None:
    """They differ although the defaults are adjacent, and they move with the other ports."""
    registry = registry_of(HTTP, replace(RAFT, settings=FakeNeighbours))

    def own(nodes: list[Node]) -> list[Any]:
        return [address for node in nodes for address in node.config.consensus.settings.values()]

    assert own(laid_out(tmp_path, registry)) == [f"127.0.0.1:{port}" for port in range(50_051, 50_057)]
    moved = own(laid_out(tmp_path, registry, http_port=8_180))
    assert moved == [f"127.0.0.1:{port}" for port in range(50_251, 50_257)]
    wrapped = own(laid_out(tmp_path, registry, http_port=40_000))
    assert len({Address.parse(address).port for address in wrapped}) == 6


def test_nodes_share_one_cluster_secret_with_mode_0600(tmp_path: Path, replicated: Registry) -> None:
    """Each has a copy in its own folder, where `serve` finds it too; another cluster has another one."""
    nodes = laid_out(tmp_path / "one", replicated)
    files = [Path(node.config.cluster.secret_file) for node in nodes]
    assert files == [node.directory / "cluster.secret" for node in nodes]
    assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
    [secret] = {file.read_bytes() for file in files}
    assert re.fullmatch(rb"[0-9a-f]{64}\n", secret)
    assert load_config(nodes[1].config_file, environ={}, options={}, registry=replicated).config == nodes[1].config
    other = laid_out(tmp_path / "other", replicated)[0]
    assert (other.directory / "cluster.secret").read_bytes() != secret
    assert not (laid_out(tmp_path / "alone", replicated, nodes=1)[0].directory / "cluster.secret").exists()


def test_rerun_after_an_interrupted_first_run_creates_a_consistent_cluster(
    tmp_path: Path, replicated: Registry
) -> None:
    """After a crash between the secret and the configuration of the first node nothing has to be tidied up."""
    crashed = laid_out(tmp_path, replicated)
    (crashed[0].directory / "raftkv.toml").unlink()
    nodes = laid_out(tmp_path, replicated)
    assert len({(node.directory / "cluster.secret").read_bytes() for node in nodes}) == 1
    assert {node.config.cluster.id for node in nodes} == {nodes[0].config.cluster.id}


def test_restore_configures_a_new_cluster_and_refuses_a_directory_with_data(
    tmp_path: Path, replicated: Registry
) -> None:
    """Its nodes name each other, as without a backup; one that holds data is not restored into."""
    nodes = laid_out(tmp_path, replicated, restored=True)
    assert all(node.config.cluster.members.keys() == {"node1", "node2", "node3"} for node in nodes)
    (tmp_path / "node1" / "data" / "log").mkdir(parents=True)
    (tmp_path / "node1" / "data" / "identity.json").write_text("{}")
    with pytest.raises(ConfigError, match=r"--restore starts a new cluster, but .* holds one"):
        laid_out(tmp_path, replicated, restored=True)


def test_relative_paths_resolve_against_the_nodes_folder(
    tmp_path: Path, replicated: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Wherever `up` is run, it reads what `serve` reads."""
    nodes = laid_out(tmp_path, replicated)
    monkeypatch.chdir("/")
    for node in (*nodes, *laid_out(tmp_path, replicated)):
        alike = load_config(node.config_file, environ={}, options={}, registry=replicated).config
        assert alike.cluster.secret_file == node.config.cluster.secret_file == str(node.directory / "cluster.secret")


@pytest.mark.parametrize("consensus", [None, "solo"])
def test_multiple_nodes_require_a_replicating_engine(tmp_path: Path, alone: Registry, consensus: str | None) -> None:
    """Three nodes on solo would be three clusters: refused with what to do, and nothing is written."""
    with pytest.raises(ConfigError, match=r"--nodes 3: consensus 'solo' does not replicate.*use --nodes 1"):
        laid_out(tmp_path, alone, nodes=3, consensus=consensus)
    assert list(tmp_path.iterdir()) == []


def test_solo_engine_error_suggests_an_installed_replicating_engine(tmp_path: Path, replicated: Registry) -> None:
    """The error for solo names an engine that replicates."""
    with pytest.raises(ConfigError, match="--consensus raft"):
        laid_out(tmp_path, replicated, nodes=3, consensus="solo")


def test_an_unknown_engine_is_refused(tmp_path: Path, alone: Registry) -> None:
    """The error for an unknown name lists the installed engines."""
    with pytest.raises(PluginError, match="memory"):
        laid_out(tmp_path, alone, storage="memroy")
    with pytest.raises(PluginError, match="solo"):
        laid_out(tmp_path, alone, consensus="sole")


def test_generated_config_file_loads_to_the_configuration_that_up_uses(tmp_path: Path, alone: Registry) -> None:
    """`raftkv serve` with the file resolves to the very configuration that `up` runs; the file explains itself."""
    [node] = laid_out(tmp_path, alone, storage="memory", http_port=9080)
    alike = load_config(node.config_file, environ={}, options={}, registry=alone).config
    assert alike == node.config
    assert Path(alike.node.data_dir) == tmp_path / "node1" / "data"
    text = node.config_file.read_text()
    assert "`raftkv serve` with this file starts this node alone" in text
    assert "# The address (host:port) on which the node listens for other members" in text


def test_http_port_option_shifts_all_ports(tmp_path: Path, replicated: Registry) -> None:
    """Two clusters fit on one machine: all defaults move by the same distance."""
    nodes = laid_out(tmp_path, replicated, http_port=9080)
    assert ports_of(nodes, replicated) == {
        "http": [9080, 9081, 9082],
        "management": [7000, 7001, 7002],
        "raft": [9088, 9089, 9090],
    }
    assert set(nodes[0].config.cluster.members.values()) == {f"127.0.0.1:{port}" for port in (9088, 9089, 9090)}


@pytest.mark.parametrize("port", [80, 65_535])
def test_http_port_that_shifts_other_ports_out_of_range_is_rejected(
    tmp_path: Path, alone: Registry, port: int
) -> None:
    """A port that leaves no room for the others is refused with the range that does."""
    with pytest.raises(ConfigError, match=r"--http-port.*choose one from 2081 to 65000"):
        laid_out(tmp_path, alone, http_port=port)


def test_second_run_reuses_the_existing_layout(tmp_path: Path, replicated: Registry) -> None:
    """Without options a second run has the nodes, engines, ports and id of the first, and leaves files alone."""
    first = laid_out(tmp_path, replicated, nodes=2, storage="memory", http_port=9080)
    begun(first)
    texts = [node.config_file.read_bytes() for node in first]
    assert laid_out(tmp_path, replicated) == first
    assert [node.config_file.read_bytes() for node in first] == texts


def test_port_change_keeps_identity_and_manual_edits(tmp_path: Path, replicated: Registry) -> None:
    """Another --http-port rewrites addresses; identity and manual edits stay."""
    first = laid_out(tmp_path, replicated)
    begun(first)
    file = first[1].config_file
    file.write_text(file.read_text().replace("# rows = 7", "rows = 9").replace("# value_bytes = ", "value_bytes = "))
    moved = laid_out(tmp_path, replicated, http_port=9080)
    assert ports_of(moved, replicated)["http"] == [9080, 9081, 9082]
    assert ports_of(moved, replicated)["raft"] == [9088, 9089, 9090]
    assert "127.0.0.1:9089" in moved[0].config.cluster.members.values()
    assert moved[1].config.cluster.id == first[1].config.cluster.id
    assert moved[1].config.transports[0].settings["rows"] == 9
    assert moved[1].config.limits == first[1].config.limits
    assert laid_out(tmp_path, replicated) == moved


def test_existing_single_node_cluster_is_not_expanded(tmp_path: Path, alone: Registry, replicated: Registry) -> None:
    """A one-node cluster stays unchanged where the default is now three, and the user learns how to get three."""
    begun(laid_out(tmp_path, alone))
    file = tmp_path / "node1" / "raftkv.toml"
    text = file.read_bytes()
    nodes = laid_out(tmp_path, replicated)
    assert [(node.name, node.config.consensus.name) for node in nodes] == [("node1", "solo")]
    assert file.read_bytes() == text
    with pytest.raises(
        ConfigError, match=r"--nodes 3: .* holds a cluster with --nodes 1; .*--fresh, which removes its"
    ):
        laid_out(tmp_path, replicated, nodes=3)
    member = LocalMember(nodes[0], replicated, restart=False)
    told = up_module.introduction([member], ClusterOptions(), tmp_path, replicated)
    member.close()
    assert told[1] == (
        f"One node, as configured in {file}. To run three nodes on raft, choose another --data-dir, or pass --fresh, "
        "which removes this node's data."
    )


def test_startup_message_has_one_hint_if_python_is_an_unoptimized_build(
    tmp_path: Path, replicated: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The note appears once, with the remedy, and not at all for an optimised build."""
    members = [LocalMember(node, replicated, restart=False) for node in laid_out(tmp_path, replicated)]
    told = {}
    for optimised in (True, False):
        monkeypatch.setattr(up_module, "this_python", lambda optimised=optimised: PythonBuild("3.12.1", optimised))
        told[optimised] = up_module.introduction(members, ClusterOptions(), tmp_path, replicated)
    for member in members:
        member.close()
    [hint] = [line for line in told[False] if line not in told[True]]
    assert hint.startswith("Python 3.12.1, unoptimised build: raftkv runs faster on an optimised build")
    assert len(told[False]) == len(told[True]) + 1


@pytest.mark.parametrize("asked", [{"nodes": 2}, {"storage": "lmdb"}, {"consensus": "solo", "nodes": 3}])
def test_options_that_contradict_existing_data_are_refused(
    tmp_path: Path, replicated: Registry, asked: dict[str, Any]
) -> None:
    """Options that contradict a cluster with data are refused; --fresh is named as the way to begin anew."""
    begun(laid_out(tmp_path, replicated, storage="memory"))
    with pytest.raises(ConfigError, match="--fresh"):
        laid_out(tmp_path, replicated, **asked)


def test_engine_mismatch_error_names_the_migration_step(tmp_path: Path, replicated: Registry) -> None:
    """A user who has migrated but not yet edited the files learns the remaining step."""
    begun(laid_out(tmp_path, replicated))
    with pytest.raises(ConfigError, match=r'raftkv migrate, then set use = "solo" in each raftkv\.toml'):
        laid_out(tmp_path, replicated, consensus="solo")


def test_options_can_change_until_the_cluster_has_started(tmp_path: Path, replicated: Registry) -> None:
    """A first attempt that failed (a port was in use, say) does not fix the cluster's options."""
    laid_out(tmp_path, replicated)
    nodes = laid_out(tmp_path, replicated, nodes=1)
    assert [path.name for path in tmp_path.iterdir()] == ["node1"]
    assert [node.config.consensus.name for node in nodes] == ["solo"]


def test_a_cluster_with_a_node_missing_is_refused(tmp_path: Path, replicated: Registry) -> None:
    """A node's folder that is gone is not quietly made anew: its data is gone too."""
    nodes = laid_out(tmp_path, replicated)
    begun(nodes[:1])
    nodes[2].config_file.unlink()
    with pytest.raises(ConfigError, match="2 of the 3 nodes node1, node2, node3"):
        laid_out(tmp_path, replicated)


def test_environment_cannot_override_per_node_options(tmp_path: Path, replicated: Registry) -> None:
    """Variables apply to all nodes, except for the options that must differ between them."""
    environ = {
        "NODE_ID": "other",
        "RAFTKV_NODE__DATA_DIR": "/elsewhere",
        "RAFTKV_TRANSPORT__HTTP__BIND": "127.0.0.1:1",
        "RAFTKV_LIMITS__REQUEST_TIMEOUT_S": "2.5",
    }
    nodes = laid_out(tmp_path, replicated, environ)
    assert [node.name for node in nodes] == ["node1", "node2", "node3"]
    assert nodes[1].config.node.data_dir == str(tmp_path / "node2" / "data")
    assert ports_of(nodes, replicated)["http"] == [8080, 8081, 8082]
    assert {node.config.limits.request_timeout_s for node in nodes} == {2.5}


def test_directory_with_unrelated_files_is_refused_as_a_node_directory(tmp_path: Path, alone: Registry) -> None:
    """An unrelated folder called node1 is left alone."""
    (tmp_path / "node1").mkdir()
    (tmp_path / "node1" / "thesis.txt").write_text("years of work")
    with pytest.raises(DataDirectoryError, match=r"node1 is not empty and holds no raftkv\.toml"):
        laid_out(tmp_path, alone)


# --fresh


def test_fresh_option_removes_only_node_directories(tmp_path: Path, replicated: Registry) -> None:
    """Nodes go, whatever else lies in the folder stays, and the new cluster is another one."""
    first = laid_out(tmp_path, replicated)
    begun(first)
    (tmp_path / "notes.txt").write_text("mine")
    wipe(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]
    assert laid_out(tmp_path, replicated)[0].config.cluster.id != first[0].config.cluster.id


@pytest.mark.parametrize("where", ["node1/thesis.txt", "node1/data/thesis.txt", "node4/thesis.txt"])
def test_fresh_option_refuses_to_delete_unknown_files(tmp_path: Path, replicated: Registry, where: str) -> None:
    """If a single file is not from raftkv, nothing is removed."""
    begun(laid_out(tmp_path, replicated))
    (tmp_path / where).parent.mkdir(exist_ok=True)
    (tmp_path / where).write_text("years of work")
    with pytest.raises(DataDirectoryError, match=r"'thesis\.txt'.*--fresh removed nothing"):
        wipe(tmp_path)
    assert (tmp_path / "node2" / "data" / "log").exists()


def test_fresh_option_does_not_follow_symlinks(tmp_path: Path) -> None:
    """A link called node1 leads somewhere that is not ours to empty."""
    (tmp_path / "real").mkdir()
    (tmp_path / "real" / "raftkv.toml").touch()
    (tmp_path / "root").mkdir()
    (tmp_path / "root" / "node1").symlink_to(tmp_path / "real")
    with pytest.raises(DataDirectoryError, match="node1 is not a folder that raftkv up created"):
        wipe(tmp_path / "root")


def test_fresh_option_refuses_to_delete_a_running_node(tmp_path: Path, replicated: Registry) -> None:
    """A node started by hand keeps its data."""
    nodes = laid_out(tmp_path, replicated)
    begun(nodes)
    lock = DirectoryLock.acquire(Layout(nodes[2].config.node.data_dir))
    with pytest.raises(DirectoryLocked, match=str(os.getpid())):
        wipe(tmp_path)
    lock.close()
    assert (tmp_path / "node1" / "data" / "log").exists()


# ports


def test_a_port_in_use_is_found_before_anything_starts(tmp_path: Path, alone: Registry) -> None:
    """The message names node, listener and address, and a port with which all would be free."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        nodes = laid_out(tmp_path, alone)
        nodes[0].config.transports[0].settings["bind"] = f"127.0.0.1:{port}"
        with pytest.raises(
            ConfigError, match=rf"node1 \(http\) cannot listen on 127.0.0.1:{port}: the port is in use"
        ):
            ports.check(nodes, alone)
    nodes[0].config.transports[0].settings |= {"bind": "127.0.0.1:0", "management_bind": "127.0.0.1:0"}
    ports.check(nodes, alone)


def test_start_refused_for_a_busy_port_creates_no_files(
    tmp_path: Path, alone: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a new folder a refused start creates nothing; its message also helps users of make."""
    monkeypatch.setattr(up_module, "installed_plugins", lambda: alone)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(
            ConfigError, match=r'move all ports with --http-port (\d+), .* make up ARGS="--http-port \1"'
        ):
            up_module.up(data_dir=tmp_path / "new" / "data", http_port=port)
    assert list(tmp_path.iterdir()) == []


def test_missing_input_file_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor does it take an older cluster away that `--fresh` would replace."""

    def check(_settings: Any) -> None:
        raise ConfigError("token_file: it is not there")

    transport = replace(HTTP, listeners=lambda _settings: [], check=check)
    monkeypatch.setattr(up_module, "installed_plugins", lambda: registry_of(transport))
    with pytest.raises(ConfigError, match=r"^\[transport.http\] token_file: it is not there$"):
        up_module.up(data_dir=tmp_path / "new" / "data")
    assert list(tmp_path.iterdir()) == []
    begun(laid_out(tmp_path, registry_of(HTTP)))
    there = sorted(tmp_path.rglob("*"))
    with pytest.raises(ConfigError, match="it is not there"):
        up_module.up(data_dir=tmp_path, fresh=True)
    assert set(there) <= set(tmp_path.rglob("*"))


def test_example_commands_include_non_default_urls() -> None:
    """Commands need the URLs of nodes on other ports. With the usual ports, the output leaves them out."""

    def pasted(http: int, management: int) -> str:
        urls = [("http", f"http://127.0.0.1:{http}"), ("management", f"http://127.0.0.1:{management}")]
        return "\n".join(up_module.example_commands([Row("node1", "ready", urls=urls)]))

    assert "export" not in pasted(8080, 6000)
    moved = pasted(8180, 6100)
    assert "  export RAFTKV_URL=http://127.0.0.1:8180\n" in moved
    assert "  export RAFTKV_MANAGEMENT_URL=http://127.0.0.1:6100\n" in moved
    assert "RAFTKV_URL" not in pasted(8080, 6100)
    rows = [Row(f"node{n}", "ready", urls=[("http", f"http://127.0.0.1:{8179 + n}")]) for n in (1, 2)]
    assert "  export RAFTKV_URL=http://127.0.0.1:8180,http://127.0.0.1:8181" in up_module.example_commands(rows)


def test_saved_non_default_ports_are_reported(tmp_path: Path, alone: Registry) -> None:
    """A user who names no port but gets unusual ones learns which, the file that sets them, and how to go back."""
    assert ports.moved(laid_out(tmp_path, alone)[0], alone) == ""
    laid_out(tmp_path, alone, http_port=8180)
    told = ports.moved(laid_out(tmp_path, alone)[0], alone)
    assert "node1 listens on 8180 (http), 6100 (management)" in told
    assert f"{tmp_path}/node1/raftkv.toml" in told
    assert "--http-port 8080 moves all ports back" in told


def test_nodes_that_would_share_a_port_are_refused(tmp_path: Path, replicated: Registry) -> None:
    """Nine nodes reach from the client ports into the Raft ports."""
    with pytest.raises(ConfigError, match=r"node1 \(raft\) and node9 \(http\).*port 8088; use fewer --nodes"):
        ports.check(laid_out(tmp_path, replicated, nodes=9), replicated)


@pytest.mark.parametrize(
    ("bind", "told"),
    [
        ("127.0.0.1:8080", "http://127.0.0.1:8080"),
        (":8080", "http://127.0.0.1:8080"),
        ("[::]:8080", "http://[::1]:8080"),
        ("unix:/run/http.sock", "unix:/run/http.sock"),
    ],
)
def test_listeners_are_shown_with_reachable_addresses(tmp_path: Path, alone: Registry, bind: str, told: str) -> None:
    """This includes a listener on all interfaces, and one without a port."""
    [node] = laid_out(tmp_path, alone)
    assert ports.url(node.config, Bound("http", "http", bind)) == told


def test_port_check_skips_unix_socket_addresses() -> None:
    """Nothing connects to its path as if it were a host's name."""
    assert ports.accepts(Address.parse("unix:/run/nobody.sock"))


@pytest.mark.sidecar
def test_observers_that_have_joined_are_added_to_the_member_list_on_a_port_change(tmp_path: Path) -> None:
    """Observers are unlisted until they have joined, as they would otherwise bootstrap as voters."""
    registry = Registry.discover()
    nodes = laid_out(tmp_path, registry, nodes=1, observers=1, consensus="sidecar")
    begun(nodes[:1])
    assert laid_out(tmp_path, registry, http_port=9080)[0].config.cluster.members.keys() == {"node1"}
    begun(nodes[1:])
    moved = laid_out(tmp_path, registry, http_port=9180)
    assert [node.config.cluster.members["node2"] for node in moved] == ["127.0.0.1:9189"] * 2
    assert laid_out(tmp_path, registry, nodes=1, observers=1) == moved


class FakeLines(msgspec.Struct, forbid_unknown_fields=True):
    bind: str = "127.0.0.1:8082"


@pytest.mark.parametrize(
    ("wanted", "variables", "expected"),
    [
        ({}, {}, [8182, 8183, 8184]),
        ({"nodes": 2, "http_port": 9080}, {}, [9082, 9083]),
        ({"http_port": 9080}, {"RAFTKV_TRANSPORT__LINES__BIND": "127.0.0.1:7500"}, [7500, 7501, 7502]),
        ({"nodes": 1, "http_port": 9080}, {}, [8082]),
    ],
)
def test_transport_enabled_by_environment_variable_gets_a_port_on_each_node(
    tmp_path: Path, wanted: dict[str, int], variables: dict[str, str], expected: list[int]
) -> None:
    """The ports avoid those of HTTP and stay the same, and the selection is not saved."""
    lines = replace(HTTP, name="lines", settings=FakeLines, listeners=lambda chosen: [Listener("lines", chosen.bind)])
    registry, environ = registry_of(HTTP, RAFT, lines), {"RAFTKV_TRANSPORT__USE": "http,lines", **variables}
    for options in (wanted, {}):
        assert ports_of(laid_out(tmp_path, registry, environ, **options), registry)["lines"] == expected
    assert "lines" not in ports_of(laid_out(tmp_path, registry), registry)
