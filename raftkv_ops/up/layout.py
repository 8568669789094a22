"""The folder in which `raftkv up` keeps its nodes, and their configuration files.

    D/lock                 held while `raftkv up` runs here
    D/raftkv-sharing/      where the programs that use D as a `file:` store meet
    D/node1/raftkv.toml    the node's configuration; `raftkv serve` can start the node with it
    D/node1/data/          its data directory
    D/node1/cluster.secret the secret that members prove to each other; the same in each node's folder
    D/node1/node.log       output of its processes

The first run writes these files. Later runs keep its choices, and rewrite a configuration file only to change
ports; everything else that a user set in it stays.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from raftkv_core._util.files import UNFINISHED, make_folder, write_file
from raftkv_core._util.schema import leaves
from raftkv_core.addresses import Address
from raftkv_core.config import Config, NodeSettings, load_config
from raftkv_core.config.cluster_secret import fresh_secret
from raftkv_core.config.sources import SHORT_VARIABLES, File, variable
from raftkv_core.errors import ConfigError, DataDirectoryError
from raftkv_core.registry import Registry
from raftkv_core.system import IS_LINUX
from raftkv_server.cli.config_rendering import SECRET_FILE, consensus_engines, fresh_cluster_id, render
from raftkv_server.process.datadir import DirectoryLock, Layout

__all__ = [
    "HTTP_PORT",
    "ClusterOptions",
    "Node",
    "check_conflict",
    "lay_out",
    "wipe",
]

HTTP_PORT: Final = 8080
_DEFAULT_RAFT_BIND: Final = NodeSettings().raft_bind
_UNPRIVILEGED: Final = 1024
_DEFAULT_VOTERS: Final = 3
_PORT_STEP: Final = 100

_CONFIG: Final = "raftkv.toml"
_DATA: Final = "data"
_MANAGEMENT_BIND_KEY: Final = "transport.http.management_bind"
_ETCD_BIND_KEY: Final = "transport.etcd.bind"
_LOG: Final = "node.log"
_SEGMENT: Final = "16MiB"
"""The log's segment size. It is the smallest allowed, as all nodes preallocate two segments on one disk."""
_OWN_FILE_NAMES: Final = frozenset({_CONFIG, _DATA, SECRET_FILE, _LOG, f"{_LOG}.1"})
_OBSERVER_KEY: Final = "node.join_as_observer"
_TITLE: Final = """\
raftkv: {node}, {of} on this machine, written by `raftkv up`.
`raftkv serve` with this file starts this node alone. Every key is listed; those that are
commented out show their default. Your changes stay: only `raftkv up --http-port`, `--management-port`
and `--etcd-port` rewrite this file, to change addresses."""


@dataclass(frozen=True)
class ClusterOptions:
    """The options of the command line. None keeps the existing cluster's value, or takes the default for a new
    one."""

    nodes: int | None = None
    storage: str | None = None
    consensus: str | None = None
    http_port: int | None = None
    management_port: int | None = None
    restored: bool = False
    """Whether all nodes are restored from a backup."""
    etcd_port: int | None = None
    observers: int | None = None

    @property
    def offset(self) -> int:
        """How far the first node's ports are shifted from their defaults."""
        return (self.http_port or HTTP_PORT) - HTTP_PORT


@dataclass(frozen=True)
class Node:
    """One node's folder and resolved configuration."""

    directory: Path
    config: Config
    warnings: list[str]

    @property
    def name(self) -> str:
        return self.config.node.id

    @property
    def config_file(self) -> Path:
        return self.directory / _CONFIG

    @property
    def log_file(self) -> Path:
        return self.directory / _LOG


def lay_out(root: Path, wanted: ClusterOptions, registry: Registry, environ: Mapping[str, str]) -> list[Node]:
    """Return the nodes of the cluster in `root`, creating it if necessary. The caller holds the lock of `root`."""
    if check_conflict(root, wanted):
        wipe(root)
    directories = _node_directories(root)
    if directories:
        _move_ports(directories, wanted, registry)
    else:
        directories = _create_cluster(root, wanted, registry)

    added = _added_addresses(directories, registry, environ)
    nodes = []
    for number, directory in enumerate(directories):
        own = {name: _shifted(address, number) for name, address in added.items()}
        nodes.append(_load(directory, registry, {**environ, **own}))
    return nodes


def check_conflict(root: Path, wanted: ClusterOptions) -> bool:
    """Check whether the cluster in `root` conflicts with `wanted`.

    On conflict, raise ConfigError if it has data, and return True if it has never run and can be recreated.
    """
    directories = _node_directories(root)
    conflict = _find_conflict(directories, wanted) if directories else ""
    if conflict and any(Layout(directory / _DATA).holds_data() for directory in directories):
        raise ConfigError(conflict)
    return bool(conflict)


def wipe(root: Path) -> None:
    """Remove the nodes in `root`, if `raftkv up` made them and none of them is running. Nothing else is removed."""
    node_folders = sorted(path for path in root.glob("node*") if re.fullmatch(r"node\d+", path.name))
    for folder in node_folders:
        _require_only_own_files(folder)

    with ExitStack() as locks:
        # A running node holds the lock of its data directory, so taking the lock fails.
        for folder in node_folders:
            if (folder / _DATA).exists():
                locks.callback(DirectoryLock.acquire(Layout(folder / _DATA)).close)
        if not IS_LINUX:
            # Windows cannot remove a locked file. Outside Linux, the caller's own lock keeps nodes from starting.
            locks.close()
        for folder in node_folders:
            shutil.rmtree(folder)


def _require_only_own_files(path: Path) -> None:
    """Raise DataDirectoryError if a node's folder holds anything that `raftkv up` did not create."""
    remedy = f"so --fresh removed nothing in {path.parent}; move it away or choose another --data-dir"
    if path.is_symlink() or not path.is_dir():
        raise DataDirectoryError(f"{path} is not a folder that raftkv up created, {remedy}")

    names = _list_names(path)
    foreign_names = sorted(names - _OWN_FILE_NAMES)
    if foreign_names:
        raise DataDirectoryError(f"{path} holds {foreign_names[0]!r}, which raftkv up did not create, {remedy}")
    # Only the secret is written before the configuration, so a crash can leave nothing else without it.
    if names - {SECRET_FILE} and _CONFIG not in names:
        raise DataDirectoryError(f"{path} holds no {_CONFIG}, {remedy}")

    data = Layout(path / _DATA)
    foreign_names = sorted(_list_names(data.path) - _own_names(data)) if data.path.exists() else []
    if foreign_names:
        raise DataDirectoryError(f"{data.path} holds {foreign_names[0]!r}, which raftkv did not create, {remedy}")


def _own_names(data: Layout) -> set[str]:
    """Return the names that a node may create directly in its data directory."""
    return {path.name for path in vars(data).values() if path.parent == data.path}


def _list_names(folder: Path) -> set[str]:
    """Return the names in a folder. A temporary file left by a crash counts as the file it was to replace."""
    return {UNFINISHED.sub("", each.name).removesuffix(".new") for each in folder.iterdir()}


def _node_directories(root: Path) -> list[Path]:
    """Return the node folders in order, or [] for a new cluster. Raise DataDirectoryError for an incomplete one."""
    directories: list[Path] = []
    path = root / "node1"
    while (path / _CONFIG).exists():
        directories.append(path)
        path = root / f"node{len(directories) + 1}"

    # A crash may have left only the secret, which is written before the configuration.
    if not directories and path.exists() and _list_names(path) - {SECRET_FILE}:
        raise DataDirectoryError(
            f"{path} is not empty and holds no {_CONFIG}; move it away, or choose another --data-dir"
        )
    return directories


# creating a cluster


def _create_cluster(root: Path, wanted: ClusterOptions, registry: Registry) -> list[Path]:
    """Write a folder with a configuration for each node of a new cluster, and return the folders."""
    voter_count, consensus = _choose_size_and_engine(wanted, registry)
    node_count = voter_count + (wanted.observers or 0)
    names = [f"node{number}" for number in range(1, node_count + 1)]
    shared = _shared_options(wanted, registry, consensus)
    if node_count > 1:
        shared |= {"cluster.members": names[:voter_count], "cluster.secret_file": SECRET_FILE}

    configuration_by_name = {}
    for index, name in enumerate(names):
        values = {**shared, "node.id": name, "node.data_dir": _DATA, "node.bootstrap": index == 0}
        if index >= voter_count:
            values[_OBSERVER_KEY] = True
        values |= _addresses(values, wanted, index, registry)
        configuration_by_name[name] = _render_configuration(root / name, node_count, values, registry)

    secret = fresh_secret()
    # The first node is written last, because its configuration marks the cluster as complete.
    for name in reversed(names):
        make_folder(root / name)
        if node_count > 1:
            write_file(root / name / SECRET_FILE, secret)
        write_file(root / name / _CONFIG, configuration_by_name[name].encode())

    return [root / name for name in names]


def _shared_options(wanted: ClusterOptions, registry: Registry, consensus: str) -> dict[str, Any]:
    """Return the options that all nodes of a new cluster have, by dotted name."""
    options: dict[str, Any] = {
        "cluster.name": "raftkv",
        "cluster.id": fresh_cluster_id(),
        "consensus.use": consensus,
        "transport.use": _transports(registry.defaults("transport"), wanted),
        "log.segment_bytes": _SEGMENT,
    }
    if wanted.storage:
        options["storage.use"] = wanted.storage
    return options


def _transports(used: Sequence[str], wanted: ClusterOptions) -> list[str]:
    return [*used, "etcd"] if wanted.etcd_port is not None and "etcd" not in used else [*used]


def _choose_size_and_engine(wanted: ClusterOptions, registry: Registry) -> tuple[int, str]:
    """Choose the number of voters and the consensus engine for a new cluster, from the options or the defaults."""
    replicating_engines = consensus_engines(registry)
    if wanted.observers:
        return wanted.nodes or _DEFAULT_VOTERS, _choose_engine_with_observers(wanted, registry)

    if wanted.consensus is not None:
        # This raises PluginError if the engine is unusable.
        registry.consensus(wanted.consensus)
        count = wanted.nodes or (_DEFAULT_VOTERS if wanted.consensus in replicating_engines else 1)
        consensus = wanted.consensus
    else:
        count = wanted.nodes or (_DEFAULT_VOTERS if replicating_engines else 1)
        consensus = replicating_engines[0] if replicating_engines and count > 1 else "solo"

    if count > 1 and consensus not in replicating_engines:
        remedy = f"--consensus {replicating_engines[0]}" if replicating_engines else "install an engine that does"
        raise ConfigError(
            f"--nodes {count}: consensus {consensus!r} does not replicate, so it runs one node; "
            f"use --nodes 1, or {remedy}"
        )

    return count, consensus


def _choose_engine_with_observers(wanted: ClusterOptions, registry: Registry) -> str:
    engines = consensus_engines(registry, "observers")
    if not engines or wanted.consensus not in (None, *engines):
        remedy = f"use --consensus {engines[0]}" if engines else "`raftkv plugins` shows why sidecar is missing"
        raise ConfigError(f"--observers needs a consensus engine that has observers; {remedy}")
    return wanted.consensus or engines[0]


def _render_configuration(directory: Path, count: int, values: Mapping[str, Any], registry: Registry) -> str:
    of = f"one of {count} nodes" if count > 1 else "the only node"
    title = _TITLE.format(node=directory.name, of=of)
    return render(registry, values, title=title)


# an existing cluster


def _find_conflict(directories: list[Path], wanted: ClusterOptions) -> str:
    """Return an error message if the options ask for another cluster than the one in the nodes' folders, or ""."""
    # The last node's file is read, because after a restore the first node's lists only that node.
    values = _read_options(directories[-1])
    root = directories[0].parent
    members = list(values.get("cluster.members", ())) or [values.get("node.id")]
    observers = [each.name for each in directories if _read_options(each).get(_OBSERVER_KEY)]
    voters = [each for each in members if each not in observers]
    if wanted.restored:
        return f"--restore starts a new cluster, but {root} holds one; move it aside, or choose another --data-dir"

    for option, requested, existing in (
        ("--nodes", wanted.nodes, len(voters)),
        ("--observers", wanted.observers, len(observers)),
        ("--storage", wanted.storage, values.get("storage.use")),
        ("--consensus", wanted.consensus, values.get("consensus.use")),
    ):
        if requested is not None and existing is not None and requested != existing:
            return _describe_option_conflict(root, option, requested, existing)

    if len(directories) - len(observers) != len(voters):
        return (
            f"{root} holds {len(directories)} of the {len(voters)} nodes {', '.join(voters)}; restore the missing "
            "folders. To start over, move this folder aside, or choose another --data-dir"
        )
    return ""


def _describe_option_conflict(root: Path, option: str, requested: object, existing: object) -> str:
    message = (
        f"{option} {requested}: {root} holds a cluster with {option} {existing}; omit the option to continue "
        "with it, choose another --data-dir, or start over with --fresh, which removes its data"
    )
    if option == "--consensus":
        message += (
            f". To keep the data and change to {requested!r}, run raftkv seal and raftkv migrate, then set "
            f'use = "{requested}" in each {_CONFIG}'
        )
    return message


def _move_ports(directories: list[Path], wanted: ClusterOptions, registry: Registry) -> None:
    """Rewrite the configuration files of existing nodes whose ports differ from the requested ones."""
    if wanted.http_port is None and wanted.management_port is None and wanted.etcd_port is None:
        return
    # A member's new address takes effect only through `cluster.members`, which so far lists the first voters.
    # Once another node has joined them, the list must name all nodes.
    joiners = [each for each in directories if _read_options(each).get("node.join_addr")]
    has_any_joined = any(Layout(each / _DATA).has_joined() for each in joiners)
    members_option = {"cluster.members": [each.name for each in directories]} if has_any_joined else {}

    for index, directory in enumerate(directories):
        values = _read_options(directory)
        # A port for etcd's API also turns that transport on.
        changes = {"transport.use": _transports(values.get("transport.use", registry.defaults("transport")), wanted)}
        addresses = _addresses(values | changes | members_option, wanted, index, registry)
        changes |= {key: address for key, address in addresses.items() if _is_asked_for(key, wanted)}
        if any(values.get(key) != value for key, value in changes.items()):
            text = _render_configuration(directory, len(directories), {**values, **changes}, registry)
            write_file(directory / _CONFIG, text.encode())


def _is_asked_for(key: str, wanted: ClusterOptions) -> bool:
    """Return whether the command-line options override the address setting `key` of an existing cluster."""
    if key == _ETCD_BIND_KEY or wanted.http_port is not None:
        return True
    return wanted.management_port is not None and key in {_MANAGEMENT_BIND_KEY, "node.join_addr"}


def _read_options(directory: Path) -> dict[str, Any]:
    """Return the options set in the raftkv.toml of a node's `directory`, by dotted name."""
    return _flat(File(directory / _CONFIG).table, "")


def _flat(table: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, value in table.items():
        name = prefix + key
        is_table = isinstance(value, dict) and name not in {"cluster.members", "cluster.settings"}
        found |= _flat(value, f"{name}.") if is_table else {name: value}
    return found


def _load(directory: Path, registry: Registry, environ: Mapping[str, str]) -> Node:
    """Load the file as `raftkv serve` would, but ignore environment variables for keys that differ between nodes."""
    per_node_variables = {
        variable(tuple(key.split(".")))
        for key in ("node.data_dir", "node.join_addr", *_read_options(directory))
        if key.startswith(("cluster.", "node.")) or _is_bind(key)
    }
    shared = {
        name: value
        for name, value in environ.items()
        if name not in per_node_variables and name not in SHORT_VARIABLES
    }
    resolution = load_config(directory / _CONFIG, environ=shared, options={}, registry=registry)
    return Node(directory, resolution.config, resolution.warnings)


# addresses


def _addresses(values: Mapping[str, Any], wanted: ClusterOptions, index: int, registry: Registry) -> dict[str, Any]:
    """Return a node's address options by dotted name, with the ports shifted so that local nodes do not collide.

    `index` counts nodes from 0. `values` holds the options in the node's file, whose `cluster.members` may be a plain
    list of names.
    """
    offset = wanted.offset + index
    addresses: dict[str, Any] = {"node.raft_bind": _shifted(_DEFAULT_RAFT_BIND, offset)}
    addresses |= _transport_addresses(values.get("transport.use", ()), wanted, index, registry)

    consensus = values.get("consensus.use", "solo")
    engine_binds = _default_binds(registry.consensus(consensus).settings, ("consensus", consensus))
    for key, default in engine_binds:
        # The engine's default ports may be adjacent, so each node moves on by their number.
        addresses[key] = _shifted_with_wraparound(default, offset * len(engine_binds))

    members = values.get("cluster.members")
    if members:
        addresses["cluster.members"] = {
            name: _shifted(_DEFAULT_RAFT_BIND, wanted.offset + member_index)
            for member_index, name in enumerate(members)
        }
    if values.get(_OBSERVER_KEY):
        addresses["node.join_addr"] = _shifted(addresses[_MANAGEMENT_BIND_KEY], -index)
    return addresses


def _transport_addresses(
    transports: Sequence[str], wanted: ClusterOptions, index: int, registry: Registry
) -> dict[str, str]:
    """Return the addresses at which the transports of node number `index` listen, by dotted option name."""
    addresses = {}
    for name in transports:
        for key, default in _default_binds(registry.transport(name).settings, ("transport", name)):
            # etcd's clients expect their own port, so it does not move with the others.
            if key != _ETCD_BIND_KEY:
                addresses[key] = _shifted(default, wanted.offset + index)

    if wanted.etcd_port is not None:
        addresses[_ETCD_BIND_KEY] = f"127.0.0.1:{wanted.etcd_port + index}"
    if wanted.management_port is not None and _MANAGEMENT_BIND_KEY in addresses:
        addresses[_MANAGEMENT_BIND_KEY] = f"127.0.0.1:{wanted.management_port + index}"
    return addresses


def _added_addresses(directories: list[Path], registry: Registry, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the first node's addresses for transports that only the environment selects, by their variables.

    The nodes' files have no ports for such a transport, so all nodes would otherwise bind the same one.
    """
    node_count = len(directories)
    if node_count == 1 or variable(("transport", "use")) not in environ:
        return {}

    first = _load(directories[0], registry, environ).config
    files = [*map(_read_options, directories)]
    binds = [(key, value) for values in files for key, value in values.items() if _is_bind(key) and value]
    keys_in_files = {key for key, _address in binds}
    taken_ports = {str(address).rpartition(":")[2] for _key, address in binds}
    added_transports = [each.name for each in first.transports if each.name not in files[0].get("transport.use", ())]
    cluster_offset = Address.parse(first.node.raft_bind).port - Address.parse(_DEFAULT_RAFT_BIND).port

    addresses = {}
    # Each transport has one or more options with an address to bind, such as `transport.etcd.bind`.
    for name in added_transports:
        for key, default in _default_binds(registry.transport(name).settings, ("transport", name)):
            variable_name = variable(tuple(key.split(".")))
            address = environ.get(variable_name, default)
            if key in keys_in_files or not _has_fixed_port(address):
                continue
            if variable_name not in environ:
                # Like the files' ports, a default moves with the cluster. etcd's clients expect their own.
                address = _shifted(address, 0 if key == _ETCD_BIND_KEY else cluster_offset)
                address = _skip_taken_ports(address, node_count, taken_ports)
            # The other nodes will use the ports that follow the first node's.
            taken_ports.update(_ports_from(address, node_count))
            addresses[variable_name] = address

    return addresses


def _has_fixed_port(address: str) -> bool:
    """Return False for a listener that is off, on a Unix socket, or on a port that the system chooses."""
    return bool(address) and Address.parse(address).port > 0


def _skip_taken_ports(address: str, node_count: int, taken_ports: set[str]) -> str:
    """Move an address up until its port and those after it, one for each node, are not taken."""
    while not taken_ports.isdisjoint(_ports_from(address, node_count)):
        address = _shifted(address, _PORT_STEP)
    return address


def _ports_from(address: str, count: int) -> list[str]:
    return [str(Address.parse(address).port + number) for number in range(count)]


def _default_binds(settings: type[Struct], path: tuple[str, ...]) -> list[tuple[str, str]]:
    """Return the addresses that a plugin listens on by default."""
    return [
        (".".join(key), field.default)
        for key, field in leaves(settings, path)
        if _is_bind(key[-1]) and isinstance(field.default, str) and field.default
    ]


def _is_bind(key: str) -> bool:
    """Return whether a configuration key is a listen address, by convention named `bind` or `…_bind`."""
    return key.rpartition(".")[2] == "bind" or key.endswith("_bind")


def _shifted_with_wraparound(address: str, offset: int) -> str:
    """Return `address` with its port shifted by `offset`, wrapping around after 65535.

    A consensus engine's own default ports may be high, and are rarely in use.
    """
    _host, port = Address.parse(address)
    wrapped = _UNPRIVILEGED + (port + offset - _UNPRIVILEGED) % (65_536 - _UNPRIVILEGED)
    return _shifted(address, wrapped - port)


def _shifted(address: str, offset: int) -> str:
    host, port = Address.parse(address)
    if not 1 <= port + offset <= 65_535:
        raise ConfigError(
            f"--http-port shifts all ports by the same amount, and {port} would become {port + offset}; "
            f"choose one from {HTTP_PORT - 6_000 + 1} to 65000"
        )
    return f"[{host}]:{port + offset}" if ":" in host else f"{host}:{port + offset}"
