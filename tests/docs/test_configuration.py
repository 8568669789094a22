"""docs/reference/configuration.md and the files under config/ match the code."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import pytest
from msgspec import Struct

from raftkv_core._util.schema import leaves
from raftkv_core.config import PLUGIN_SECTIONS, SECTIONS, load_config
from raftkv_core.config.sources import INTERNAL_VARIABLES, SHORT_VARIABLES, File, variable
from raftkv_core.hookspecs import ConsensusPlugin, Descriptor, StoragePlugin, TransportPlugin
from raftkv_core.registry import Registry
from raftkv_server.cli import main
from raftkv_testing.deployment import Deployment, wait_for
from raftkv_testing.ports import free_ports
from raftkv_testing.registry import registry_of
from tools.docs.configuration_reference import COMBINATIONS, COMMON, DOCS, PLUGIN_TABLES
from tools.docs.generated import ROOT, built, outdated

TEXT = (ROOT / DOCS).read_text("utf-8")
ENGINES = ("pysyncobj", "sidecar")
THREE = {
    engine: [name for name, combination in COMBINATIONS.items() if combination.values["consensus.use"] == engine]
    for engine in ENGINES
}
"""Files of nodes that make one cluster, by engine."""
ALONE = [name for name in COMBINATIONS if not any(name in names for names in THREE.values())]


def as_if_installed(table: dict[str, object], kind: str, name: str) -> Descriptor:
    """A plugin with just the keys that a file sets, so that the core alone can check the rest of the file."""
    keys = [(key, type(value), msgspec.field(default=value)) for key, value in table.items()]
    settings: type[Struct] = msgspec.defstruct("Settings", keys, forbid_unknown_fields=True, kw_only=True)
    if kind == "transport":
        return TransportPlugin(name, settings, command=lambda _settings: ["true"])
    if kind == "consensus":
        return ConsensusPlugin(name, "a:B", lambda _settings: frozenset({"replicated"}), settings)
    return StoragePlugin(name, "a:B", lambda _settings: frozenset(), settings)


def test_generated_files_are_current() -> None:
    """After changing a schema, run `python -m tools.docs.generated`."""
    assert [str(path) for path, _text in outdated(Registry.discover())] == []


@pytest.mark.parametrize("section", [*SECTIONS, *PLUGIN_SECTIONS])
def test_every_option_is_documented(section: str) -> None:
    """The built page has the core's options, whatever is installed, and its rule gives their variables."""
    text = built(TEXT)
    for path, field in leaves({**SECTIONS, **PLUGIN_SECTIONS}[section], (section,)):
        assert re.search(rf"^\| `{re.escape('.'.join(path))}` \| ", text, re.MULTILINE), path
        assert variable(path) == f"RAFTKV_{'__'.join(path)}".upper().replace("-", "_")
        assert field.description, f"{'.'.join(path)} has no description"


def test_first_table_lists_only_the_common_options() -> None:
    """It has the options that people set first, each once, and those alone."""
    first = TEXT.partition("<!-- table: common -->")[2].partition("<!-- end -->")[0]
    assert re.findall(r"^\| `([\w.]+)`", first, re.MULTILINE) == list(COMMON)
    assert len(set(COMMON)) == len(COMMON) == 40


def test_options_of_our_plugins_are_documented() -> None:
    """This holds even if the plugins are not installed here."""
    for name in PLUGIN_TABLES:
        assert f"\n| `{name}." in TEXT, name


def test_special_environment_variables_are_documented() -> None:
    """These are the variables kept from the first version, and those passed between processes."""
    for name in [*SHORT_VARIABLES, *INTERNAL_VARIABLES]:
        assert f"`{name}" in TEXT, name


@pytest.mark.parametrize("name", COMBINATIONS)
def test_example_configs_pass_core_validation(name: str) -> None:
    """Each file resolves and passes the checks with stand-in plugins that accept its keys, whatever is installed."""
    file = ROOT / "config" / f"{name}.toml"
    table = File(file).table
    plugins = [
        as_if_installed(table[kind].get(plugin, {}), kind, plugin)
        for kind, plugin in sorted(COMBINATIONS[name].plugins)
        if plugin not in {"memory", "solo"}
    ]
    config = load_config(file, environ={}, options={}, registry=registry_of(*plugins)).config
    assert [config.storage.name, config.consensus.name] == name.split("-")[:2]
    assert Path(config.node.data_dir) == ROOT / "data" / name


def test_each_plugin_combination_has_exactly_one_example_config() -> None:
    """A file that is not generated would go out of date."""
    assert {path.stem for path in (ROOT / "config").glob("*.toml")} == set(COMBINATIONS)


@pytest.mark.parametrize("name", COMBINATIONS)
def test_example_configs_pass_plugin_validation(name: str) -> None:
    """The plugins' own schemas accept each file, and a first node's file has all their keys."""
    registry = Registry.discover()
    file = ROOT / "config" / f"{name}.toml"
    config = load_config(file, environ={}, options={}, registry=registry).config
    assert [transport.name for transport in config.transports] == ["http"]
    text = file.read_text("utf-8")
    for kind, plugin in COMBINATIONS[name].plugins if config.node.id == "node1" else ():
        for path, _field in leaves(registry.plugin(kind, plugin).settings, (kind, plugin)):
            assert re.search(rf"^(# )?{path[-1]} = ", text, re.MULTILINE), path


@pytest.mark.long
@pytest.mark.parametrize("name", ALONE)
def test_each_example_config_starts_a_node(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file is used unchanged. The environment moves data and ports, to avoid conflicts on this machine."""
    node = Deployment(tmp_path, storage=COMBINATIONS[name].values["storage.use"])
    node.config = ROOT / "config" / f"{name}.toml"
    monkeypatch.setenv("RAFTKV_NODE__DATA_DIR", str(node.data))
    monkeypatch.setenv("RAFTKV_TRANSPORT__HTTP__BIND", f"127.0.0.1:{node.port}")
    monkeypatch.setenv("RAFTKV_TRANSPORT__HTTP__MANAGEMENT_BIND", f"127.0.0.1:{node.management_port}")
    with node.started():
        assert node.request("PUT", "/v1/kv/a", b"1").status in {200, 201, 204}
        assert node.request("GET", "/v1/kv/a").body == b"1"
        status = node.status()
        assert (status["storage"], status["consensus"]) == tuple(name.split("-"))
        assert node.stop() == 0


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.long
def test_three_node_example_configs_start_a_working_cluster(
    engine: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files are used unchanged, with the secret that they ask for; the environment moves data and ports. A write
    to one node reaches the others, and all stop cleanly.
    """
    nodes = [Deployment(tmp_path / name, storage="lmdb") for name in THREE[engine]]
    raft_ports = free_ports(len(nodes))
    members = ",".join(f"node{number}=127.0.0.1:{port}" for number, port in enumerate(raft_ports, 1))
    secret = tmp_path / "cluster.secret"
    assert main(["config", "secret", str(secret)]) == 0

    def start(number: int) -> None:
        node = nodes[number]
        node.config = ROOT / "config" / f"{THREE[engine][number]}.toml"
        for key, value in {
            "CLUSTER__MEMBERS": members,
            "NODE__DATA_DIR": node.data,
            "NODE__RAFT_BIND": f"127.0.0.1:{raft_ports[number]}",
            "CLUSTER__SECRET_FILE": secret,
            "TRANSPORT__HTTP__BIND": f"127.0.0.1:{node.port}",
            "TRANSPORT__HTTP__MANAGEMENT_BIND": f"127.0.0.1:{node.management_port}",
        }.items():
            monkeypatch.setenv(f"RAFTKV_{key}", str(value))
        node.start(wait=False)

    try:
        for number in range(len(nodes)):
            start(number)
        for node in nodes:
            node.wait_ready()
        assert nodes[1].served("PUT", "/v1/kv/a", b"1").status == 204
        assert nodes[2].served("GET", "/v1/kv/a").body == b"1"

        def agree() -> bool:
            said = [node.status() for node in nodes]
            return (
                len({(each["applied_index"], each["digest"], each["cluster_id"], each["leader"]) for each in said})
                == 1
            )

        wait_for(agree, "one cluster with one state")
        assert sorted(node.status()["node_id"] for node in nodes) == ["node1", "node2", "node3"]
        assert [node.stop() for node in nodes] == [0, 0, 0]
    finally:
        for node in nodes:
            node.clean_up()


@pytest.mark.sidecar
def test_every_plugin_option_has_a_description() -> None:
    """Each key has a description, or the reference would have a hole."""
    registry = Registry.discover()
    for name in PLUGIN_TABLES:
        kind, _, plugin = name.partition(".")
        for path, field in leaves(registry.plugin(kind, plugin).settings, (kind, plugin)):
            assert field.description, ".".join(path)


@pytest.mark.sidecar
def test_markdown_page_covers_every_option() -> None:
    """Each option of the built page is on the plain page too, or in a file that the page links."""
    linked = "".join(path.read_text("utf-8") for path in map(ROOT.joinpath, re.findall(r"\.\./(config/.+?)\)", TEXT)))
    in_files = {
        f"{table}.{key}"
        for table, body in re.findall(r"^(?:# )?\[([\w.]+)\]\n((?:(?!\[|# \[).*\n)*)", linked, re.MULTILINE)
        for key in re.findall(r"^(?:# )?(\w+) = ", body, re.MULTILINE)
    }
    row = re.compile(r"^\| `(\w+\.[\w.]+)` \| `", re.MULTILINE)
    only_built = set(row.findall(built(TEXT))) - set(row.findall(TEXT))
    assert len(only_built) > 50
    assert only_built - in_files == set()
