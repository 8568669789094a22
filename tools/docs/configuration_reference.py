"""Generate the tables of docs/reference/configuration.md and the files under config/ from the schemas; see
`tools/docs/generated.py`."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from raftkv_core._util.schema import hint, leaves
from raftkv_core.commands.cluster_settings import SETTINGS
from raftkv_core.config import PLUGIN_SECTIONS, SECTIONS
from raftkv_core.registry import Registry
from raftkv_server.cli.config_rendering import default_of, render, toml_value

__all__ = ["COMBINATIONS", "COMMON", "DOCS", "PLUGIN_TABLES", "Combination", "files", "reference", "table"]

DOCS = "docs/reference/configuration.md"
PLUGIN_TABLES = ("storage.lmdb", "consensus.pysyncobj", "consensus.sidecar", "transport.http", "transport.etcd")
_ETCD = "transport.etcd."

COMMON = (
    *(f"cluster.{key}" for key in ("name", "id", "members", "secret_file", "settings")),
    *(f"node.{key}" for key in ("id", "data_dir", "bootstrap", "raft_bind", "raft_advertise")),
    *(f"node.{key}" for key in ("join_addr", "join_token_file", "join_ca_file")),
    *("storage.use", "storage.lmdb.map_size", "storage.lmdb.size_max"),
    "consensus.use",
    *(f"consensus.pysyncobj.{key}" for key in ("heartbeat_ms", "election_min_ms", "election_max_ms")),
    *(f"consensus.sidecar.tls_{key}_file" for key in ("certificate", "key", "authority")),
    *("transport.use", "transport.http.bind", "transport.http.advertise", "transport.http.workers"),
    *(f"transport.http.{key}" for key in ("token_file", "tls_cert_file", "tls_key_file", "tls_client_ca_file")),
    *(f"transport.http.{key}" for key in ("insecure", "management_bind", "join_token_file")),
    *("log.sync", "limits.request_timeout_s", "limits.space_low_bytes"),
    *("logging.format", "logging.level", "plugins.disabled"),
)
"""The options that people set first; the page shows them in a table of their own, in this order."""


class Combination(NamedTuple):
    """One supported combination of plugins: the title of its file under config/, and the values that it sets."""

    title: str
    values: Mapping[str, Any]

    @property
    def plugins(self) -> set[tuple[str, str]]:
        """Kind and name of each plugin in the combination."""
        transports = {("transport", name) for name in self.values["transport.use"]}
        return transports | {(kind, self.values[f"{kind}.use"]) for kind in ("storage", "consensus")}


_THREE = """\
The three files work together on one machine. For three machines, change the addresses in members,
raft_bind and transport.http. The nodes share a secret. Create it once, then copy it to each machine:

    raftkv config secret data/cluster.secret
"""

_HOW = """\

This file lists every key; commented-out keys show their defaults. Environment variables named
RAFTKV_<SECTION>__<KEY> override it, for example RAFTKV_LOG__SYNC or RAFTKV_NODE__DATA_DIR.
Relative paths start from this file's folder.

    raftkv config check {file}
    raftkv serve {file}

To serve etcd's clients too, add "etcd" to transport.use; see docs/use/etcd.md."""


def _solo(storage: str, why: str) -> Combination:
    name = f"{storage}-solo"
    return Combination(
        f"{why}\n{_HOW.format(file=f'config/{name}.toml')}",
        {
            "cluster.name": "raftkv",
            "node.id": "node1",
            "node.data_dir": f"../data/{name}",
            "node.bootstrap": True,
            "storage.use": storage,
            "consensus.use": "solo",
            "transport.use": ["http"],
            "transport.http.bind": "127.0.0.1:8080",
            "transport.http.management_bind": "127.0.0.1:6000",
        },
    )


_NODES = 3


_RAFT: Mapping[str, str] = {
    "pysyncobj": "Raft in the node's process (leader election by PySyncObj)",
    "sidecar": "HashiCorp Raft in a separate process",
}


def _one_of_three(engine: str, number: int) -> Combination:
    """Configure one node of a cluster, with the ports of `raftkv up`, so that all three can run on one machine."""
    name = f"lmdb-{engine}-node{number}"
    place = number - 1
    first = f"The cluster survives the loss of any one node.\n{_THREE}{_HOW.format(file=f'config/{name}.toml')}"
    other = f"lmdb-{engine}-node1.toml explains every key.\n\n    raftkv serve config/{name}.toml"
    return Combination(
        f"Node {number} of {_NODES}, with LMDB and {_RAFT[engine]}.\n{first if number == 1 else other}",
        {
            "cluster.name": "raftkv",
            "cluster.members": {f"node{each}": f"127.0.0.1:{8087 + each}" for each in range(1, _NODES + 1)},
            "cluster.secret_file": "../data/cluster.secret",
            "node.id": f"node{number}",
            "node.data_dir": f"../data/{name}",
            "node.bootstrap": number == 1,
            "node.raft_bind": f"127.0.0.1:{8088 + place}",
            "storage.use": "lmdb",
            "consensus.use": engine,
            "transport.use": ["http"],
            "transport.http.bind": f"127.0.0.1:{8080 + place}",
            "transport.http.management_bind": f"127.0.0.1:{6000 + place}",
        },
    )


COMBINATIONS: Mapping[str, Combination] = {
    "lmdb-solo": _solo(
        "lmdb",
        "One node that stores its data in LMDB: durable, not replicated. Choose it if the data does not fit into "
        "memory, if several processes read it, or if startup time must not grow with the data.",
    ),
    "memory-solo": _solo(
        "memory",
        "One node that keeps its data in memory: not replicated, but durable through its log and snapshots. For "
        "data that fits into memory, as each start reads all of it.",
    ),
    **{
        f"lmdb-{engine}-node{number}": _one_of_three(engine, number)
        for engine in _RAFT
        for number in range(1, _NODES + 1)
    },
}


def files(registry: Registry) -> Iterator[tuple[str, str]]:
    """Yield name and text of each file under config/ whose plugins are installed. Only a first node's file
    lists and explains the keys that it does not set."""
    for name, combination in COMBINATIONS.items():
        if all(plugin in registry.names(kind) for kind, plugin in combination.plugins):
            text = render(registry, combination.values, title=combination.title)
            if combination.values["node.id"] != "node1":
                title, _, body = text.partition("\n\n")
                tables = re.findall(r"^\[.+\n(?:\w.+\n)+", re.sub(r"(?m)^#.*\n", "", body), re.MULTILINE)
                text = "\n".join([f"{title}\n", *tables])
            yield f"config/{name}.toml", text


def table(name: str, registry: Registry) -> str | None:
    """Return the table `common`, `etcd` or `settings`; None unless all of our plugins are installed."""
    if name == "settings":
        return "\n".join(_settings_table())
    options = dict(_options(registry))
    if not all(any(key.startswith(f"{plugin}.") for key in options) for plugin in PLUGIN_TABLES):
        return None
    return _options_table(options, COMMON) if name == "common" else _etcd_table(options)


def reference() -> str:
    """Return the built site's table of the options that the page does not list itself."""
    options = dict(_options(Registry.discover()))
    return _options_table(options, (key for key in options if key not in COMMON and not key.startswith(_ETCD)))


def _etcd_table(options: Mapping[str, str]) -> str:
    """List the options that no file under config/ has. Those that equal the HTTP transport's are only named."""
    keys = [key for key in options if key.startswith(_ETCD)]
    same = [key for key in keys if options[key] == options.get(key.replace(_ETCD, "transport.http."))]
    names = ", ".join(f"`{key.removeprefix(_ETCD)}`" for key in same)
    sentence = textwrap.fill(f"`[transport.etcd]` also has these options of `[transport.http]`: {names}.", 120)
    return f"{_options_table(options, (key for key in keys if key not in same))}\n\n{sentence}"


def _options_table(options: Mapping[str, str], keys: Iterable[str]) -> str:
    return "\n".join(
        ["| option | default | meaning |", "|---|---|---|", *(f"| `{key}` | {options[key]} |" for key in keys)]
    )


def _options(registry: Registry) -> Iterator[tuple[str, str]]:
    """Yield each option with the cells of its default and meaning, in the order of the files under config/."""
    schemas: list[tuple[tuple[str, ...], type[msgspec.Struct]]] = [
        ((name,), schema) for name, schema in {**SECTIONS, **PLUGIN_SECTIONS}.items()
    ]
    for kind, plugin in (name.split(".") for name in PLUGIN_TABLES):
        if plugin in registry.names(kind):
            schemas.append(((kind, plugin), registry.plugin(kind, plugin).settings))
    for path, schema in schemas:
        for full, field in leaves(schema, path):
            key = ".".join(full)
            default = "required" if field.default is msgspec.NODEFAULT else f"`{toml_value(default_of(field))}`"
            meaning = f"{field.description} {f'({hint(field)})' if hint(field) else ''}".strip().replace("|", "\\|")
            yield key, f"{default} | {meaning}"


def _settings_table() -> Iterator[str]:
    yield "| setting | default | least | most | meaning |"
    yield "|---|---|---|---|---|"
    for name, setting in SETTINGS.items():
        if setting.minimum < setting.maximum:  # `format` has no effect; stores and old files still name it
            yield f"| `{name}` | {setting.default} | {setting.minimum} | {setting.maximum} | {setting.doc} |"
