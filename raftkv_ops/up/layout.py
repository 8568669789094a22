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
_RAFT: Final = NodeSettings().raft_bind
_UNPRIVILEGED: Final = 1024

_CONFIG: Final = "raftkv.toml"
_DATA: Final = "data"
_MANAGEMENT: Final = "transport.http.management_bind"
_ETCD: Final = "transport.etcd.bind"
_LOG: Final = "node.log"
_SEGMENT: Final = "16MiB"
"""The log's segment size. It is the smallest allowed, as all nodes preallocate two segments on one disk."""
_OURS: Final = frozenset({_CONFIG, _DATA, SECRET_FILE, _LOG, f"{_LOG}.1"})
_OBSERVER: Final = "node.join_as_observer"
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
    conflict = _conflict(directories, wanted) if directories else ""
    if conflict and any(Layout(directory / _DATA).holds_data() for directory in directories):
        raise ConfigError(conflict)
    return bool(conflict)


def wipe(root: Path) -> None:
    """Remove the nodes in `root`, if `raftkv up` made them and none of them is running. Nothing else is removed."""
    found = sorted(path for path in root.glob("node*") if re.fullmatch(r"node\d+", path.name))
    for path in found:
        _check_ours(path)

    with ExitStack() as locks:
        for path in found:
            if (path / _DATA).exists():
                locks.callback(DirectoryLock.acquire(Layout(path / _DATA)).close)
        if not IS_LINUX:  # Windows keeps a locked file; and here, whoever starts a node needs the caller's lock
            locks.close()
        for path in found:
            shutil.rmtree(path)


def _check_ours(path: Path) -> None:
    """Raise DataDirectoryError if the folder holds anything that `raftkv up` did not create."""
    remedy = f"so --fresh removed nothing in {path.parent}; move it away or choose another --data-dir"
    if path.is_symlink() or not path.is_dir():
        raise DataDirectoryError(f"{path} is not a folder that raftkv up created, {remedy}")

    names = _names(path)
    foreign = sorted(names - _OURS)
    if foreign:
        raise DataDirectoryError(f"{path} holds {foreign[0]!r}, which raftkv up did not create, {remedy}")
    if names - {SECRET_FILE} and _CONFIG not in names:
        raise DataDirectoryError(f"{path} holds no {_CONFIG}, {remedy}")

    data = Layout(path / _DATA)
    known = {each.name for each in vars(data).values() if each.parent == data.path}
    foreign = sorted(_names(data.path) - known) if data.path.exists() else []
    if foreign:
        raise DataDirectoryError(f"{data.path} holds {foreign[0]!r}, which raftkv did not create, {remedy}")


def _names(folder: Path) -> set[str]:
    """Return the names in a folder. A temporary file left by a crash counts as the file it was to replace."""
    return {UNFINISHED.sub("", each.name).removesuffix(".new") for each in folder.iterdir()}


def _node_directories(root: Path) -> list[Path]:
    """Return the node folders in order, or [] for a new cluster. Raise DataDirectoryError for an incomplete one."""
    directories: list[Path] = []
    path = root / "node1"
    while (path / _CONFIG).exists():
        directories.append(path)
        path = root / f"node{len(directories) + 1}"

    if not directories and path.exists() and _names(path) - {SECRET_FILE}:  # a crash may leave only the secret
        raise DataDirectoryError(
            f"{path} is not empty and holds no {_CONFIG}; move it away, or choose another --data-dir"
        )
    return directories


# creating a cluster


def _create_cluster(root: Path, wanted: ClusterOptions, registry: Registry) -> list[Path]:
    """Write a folder with a configuration for each node of a new cluster, and return the folders."""
    count, consensus = _size(wanted, registry)
    names = [f"node{number}" for number in range(1, count + (wanted.observers or 0) + 1)]
    shared: dict[str, Any] = {
        "cluster.name": "raftkv",
        "cluster.id": fresh_cluster_id(),
        "consensus.use": consensus,
        "transport.use": _transports(registry.defaults("transport"), wanted),
        "log.segment_bytes": _SEGMENT,
    }
    if wanted.storage:
        shared["storage.use"] = wanted.storage
    if len(names) > 1:
        shared |= {"cluster.members": names[:count], "cluster.secret_file": SECRET_FILE}

    texts = []
    for number, name in enumerate(names):
        values = {**shared, "node.id": name, "node.data_dir": _DATA, "node.bootstrap": number == 0}
        if number >= count:
            values[_OBSERVER] = True
        values |= _addresses(values, wanted, number, registry)
        texts.append(_text(root / name, len(names), values, registry))

    secret = fresh_secret()
    for name, text in reversed(list(zip(names, texts, strict=True))):  # node1 last: it marks the cluster complete
        make_folder(root / name)
        if len(names) > 1:
            write_file(root / name / SECRET_FILE, secret)
        write_file(root / name / _CONFIG, text.encode())

    return [root / name for name in names]


def _transports(used: Sequence[str], wanted: ClusterOptions) -> list[str]:
    return [*used, "etcd"] if wanted.etcd_port is not None and "etcd" not in used else [*used]


def _size(wanted: ClusterOptions, registry: Registry) -> tuple[int, str]:
    """Choose the number of nodes and the consensus engine for a new cluster, from the options or the defaults."""
    replicated = consensus_engines(registry)
    if wanted.observers:
        with_observers = consensus_engines(registry, "observers")
        if not with_observers or wanted.consensus not in (None, *with_observers):
            remedy = (
                f"use --consensus {with_observers[0]}"
                if with_observers
                else "`raftkv plugins` shows why sidecar is missing"
            )
            raise ConfigError(f"--observers needs a consensus engine that has observers; {remedy}")
        return wanted.nodes or 3, wanted.consensus or with_observers[0]

    if wanted.consensus is not None:
        registry.consensus(wanted.consensus)
        count = wanted.nodes or (3 if wanted.consensus in replicated else 1)
        consensus = wanted.consensus
    else:
        count = wanted.nodes or (3 if replicated else 1)
        consensus = replicated[0] if replicated and count > 1 else "solo"

    if count > 1 and consensus not in replicated:
        remedy = f"--consensus {replicated[0]}" if replicated else "install an engine that does"
        raise ConfigError(
            f"--nodes {count}: consensus {consensus!r} does not replicate, so it runs one node; "
            f"use --nodes 1, or {remedy}"
        )

    return count, consensus


def _text(directory: Path, count: int, values: Mapping[str, Any], registry: Registry) -> str:
    of = f"one of {count} nodes" if count > 1 else "the only node"
    title = _TITLE.format(node=directory.name, of=of)
    return render(registry, values, title=title)


# an existing cluster


def _conflict(directories: list[Path], wanted: ClusterOptions) -> str:
    """Return an error message if the options ask for a different cluster than the existing one, or ""."""
    values = _values(directories[-1])  # after a restore, the first node's file lists only that node
    root = directories[0].parent
    members = list(values.get("cluster.members", ())) or [values.get("node.id")]
    observing = [each.name for each in directories if _values(each).get(_OBSERVER)]
    members = [each for each in members if each not in observing]
    observers = len(observing)
    if wanted.restored:
        return f"--restore starts a new cluster, but {root} holds one; choose another --data-dir, or pass --fresh"

    for asked, option, existing in (
        (wanted.nodes, "--nodes", len(members)),
        (wanted.observers, "--observers", observers),
        (wanted.storage, "--storage", values.get("storage.use")),
        (wanted.consensus, "--consensus", values.get("consensus.use")),
    ):
        if asked is not None and existing is not None and asked != existing:
            message = (
                f"{option} {asked}: {root} holds a cluster with {option} {existing}; omit the option to continue "
                "with it, choose another --data-dir, or start over with --fresh, which removes its data"
            )
            if option == "--consensus":
                message += (
                    f". To keep the data and change to {asked!r}, run raftkv seal and raftkv migrate, then set "
                    f'use = "{asked}" in each {_CONFIG}'
                )
            return message

    if len(directories) - observers != len(members):
        return (
            f"{root} holds {len(directories)} of the {len(members)} nodes {', '.join(members)}; restore the missing "
            "folders, or start over with --fresh, which removes the data of all nodes"
        )

    return ""


def _move_ports(directories: list[Path], wanted: ClusterOptions, registry: Registry) -> None:
    """Rewrite the configuration files whose ports differ from the requested ones."""
    if wanted.http_port is None and wanted.management_port is None and wanted.etcd_port is None:
        return
    # A member that moves must be listed. But until a node has joined, the list may still name the first voters.
    joiners = [each for each in directories if _values(each).get("node.join_addr")]
    lists_all = any(Layout(each / _DATA).has_joined() for each in joiners)
    for number, directory in enumerate(directories):
        values = _values(directory)
        changes = {"transport.use": _transports(values.get("transport.use", registry.defaults("transport")), wanted)}
        everyone = {"cluster.members": [each.name for each in directories]} if lists_all else {}
        addresses = _addresses(values | changes | everyone, wanted, number, registry)
        changes |= {key: address for key, address in addresses.items() if _is_asked_for(key, wanted)}
        if any(values.get(key) != value for key, value in changes.items()):
            text = _text(directory, len(directories), {**values, **changes}, registry)
            write_file(directory / _CONFIG, text.encode())


def _is_asked_for(key: str, wanted: ClusterOptions) -> bool:
    """Return whether the command-line options override the address setting `key` of an existing cluster."""
    if key == _ETCD or wanted.http_port is not None:
        return True
    return wanted.management_port is not None and key in {_MANAGEMENT, "node.join_addr"}


def _values(directory: Path) -> dict[str, Any]:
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
        for key in ("node.data_dir", "node.join_addr", *_values(directory))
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


def _addresses(values: Mapping[str, Any], wanted: ClusterOptions, number: int, registry: Registry) -> dict[str, Any]:
    """Return a node's address options by dotted name, with the ports shifted so that local nodes do not collide.

    `number` counts nodes from 0. `values` holds the options in the node's file; its members may be a plain list of
    names.
    """
    offset = wanted.offset + number
    found: dict[str, Any] = {"node.raft_bind": _shifted(_RAFT, offset)}
    for name in values.get("transport.use", ()):
        for key, default in _binds(registry.transport(name).settings, ("transport", name)):
            if key != _ETCD:  # etcd's clients expect their own port, wherever the others are
                found[key] = _shifted(default, offset)

    if wanted.etcd_port is not None:
        found[_ETCD] = f"127.0.0.1:{wanted.etcd_port + number}"
    if wanted.management_port is not None and _MANAGEMENT in found:
        found[_MANAGEMENT] = f"127.0.0.1:{wanted.management_port + number}"

    consensus = values.get("consensus.use", "solo")
    engine_binds = _binds(registry.consensus(consensus).settings, ("consensus", consensus))
    for key, default in engine_binds:
        found[key] = _moved(default, offset * len(engine_binds))  # its default ports may be adjacent

    members = values.get("cluster.members")
    if members:
        found["cluster.members"] = {
            name: _shifted(_RAFT, wanted.offset + place) for place, name in enumerate(members)
        }
    if values.get(_OBSERVER) or values.get("node.join_addr"):  # an earlier --restore has set that
        found["node.join_addr"] = _shifted(found[_MANAGEMENT], -number)
    return found


def _added_addresses(directories: list[Path], registry: Registry, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the first node's addresses for transports that only the environment selects, by their variables.

    A default port moves with the cluster's other ports, and then in steps of 100 until it overlaps none of them.
    """
    if len(directories) == 1 or variable(("transport", "use")) not in environ:
        return {}

    first = _load(directories[0], registry, environ).config
    files = [*map(_values, directories)]
    binds = [(key, value) for values in files for key, value in values.items() if _is_bind(key) and value]
    added_transports = [each.name for each in first.transports if each.name not in files[0].get("transport.use", ())]
    taken = {str(address).rpartition(":")[2] for _key, address in binds}
    offset = Address.parse(first.node.raft_bind).port - Address.parse(_RAFT).port

    found = {}
    for name in added_transports:
        for key, default in _binds(registry.transport(name).settings, ("transport", name)):
            variable_name = variable(tuple(key.split(".")))
            address = environ.get(variable_name, default)
            if key in dict(binds) or not address or Address.parse(address).port <= 0:
                continue
            address = _shifted(address, 0 if variable_name in environ or key == _ETCD else offset)
            while variable_name not in environ and not taken.isdisjoint(_ports_from(address, len(directories))):
                address = _shifted(address, 100)
            taken.update(_ports_from(address, len(directories)))
            found[variable_name] = address

    return found


def _ports_from(address: str, count: int) -> list[str]:
    return [str(Address.parse(address).port + number) for number in range(count)]


def _binds(settings: type[Struct], path: tuple[str, ...]) -> list[tuple[str, str]]:
    """Return the addresses that a plugin listens on by default."""
    return [
        (".".join(key), field.default)
        for key, field in leaves(settings, path)
        if _is_bind(key[-1]) and isinstance(field.default, str) and field.default
    ]


def _is_bind(key: str) -> bool:
    """Return whether a configuration key is a listen address, by convention named `bind` or `…_bind`."""
    return key.rpartition(".")[2] == "bind" or key.endswith("_bind")


def _moved(address: str, offset: int) -> str:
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
