"""The folder that `raftkv init` writes, and what later runs read from it.

    D/cluster.toml            the choices of the first run
    D/hosts/node1             a node's host. It stays when the node's folder is moved away, so no id is given twice
    D/ca.pem, D/ca.key        the authority; the key of one's own stays where it is
    D/cluster.secret          copied to each node, like the admin's token
    D/admin.token, admin.env  for commands and clients

`machines.py` adds a folder for each node, or `kubernetes.py` the manifests.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from raftkv_core._util.files import write_file
from raftkv_core.config.cluster_secret import fresh_secret
from raftkv_core.config.sources import File
from raftkv_core.errors import ConfigError
from raftkv_server.auth.tokens import make_token
from raftkv_server.cli.config_text import toml_value
from raftkv_server.cli.init.certificates import new_key
from raftkv_server.cli.init.hosts import address
from raftkv_server.cli.up.layout import HTTP_PORT, SECRET_FILE

__all__ = ["CHAIN", "KEY", "ROOT", "ROOT_KEY", "Choices", "Cluster", "Files", "Ports", "template"]

ROOT: Final = "ca.pem"
ROOT_KEY: Final = "ca.key"
CHAIN: Final = "node.pem"
KEY: Final = "node.key"
_TOKEN: Final = "admin.token"  # noqa: S105 - the name of its file
_CHOICES: Final = "cluster.toml"
_HOSTS: Final = "hosts"

Files = dict[str, bytes]
"""Contents by path within the cluster's folder."""


class Ports(NamedTuple):
    http: int = HTTP_PORT
    management: int = 6000
    raft: int = 8088
    etcd: int = 2379


class Choices(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The content of cluster.toml."""

    name: str
    id: str
    consensus: str
    etcd: bool = False
    http_port: int = HTTP_PORT
    namespace: str = ""
    """Of Kubernetes; empty for a cluster on machines."""
    ca_file: str = ""
    """One's own authority; empty for the cluster's."""
    ca_key_file: str = ""

    @property
    def ports(self) -> Ports:
        return Ports(*(port + self.http_port - HTTP_PORT for port in Ports()))


@dataclass
class Cluster:
    """A cluster's folder, which need not be written yet."""

    folder: Path
    choices: Choices
    hosts: dict[str, str]
    """The host of every node that was ever made, by node id, oldest first."""
    shared: Files
    """The files of which each node gets a copy."""

    @classmethod
    def new(cls, folder: Path, choices: Choices, hosts: Sequence[str], root: bytes) -> Cluster:
        nodes = {f"node{number}": host for number, host in enumerate(hosts, 1)}
        return cls(folder, choices, nodes, {ROOT: root, SECRET_FILE: fresh_secret(), _TOKEN: make_token() + b"\n"})

    @classmethod
    def read(cls, folder: Path) -> Cluster:
        """Raises ConfigError if `raftkv init` did not write the folder."""
        if not (folder / _CHOICES).is_file():
            raise ConfigError(
                f"{folder} has no {_CHOICES}; name the folder that `raftkv init` wrote, or begin one with --hosts"
            )
        try:
            choices = msgspec.convert(File(folder / _CHOICES).table, Choices)
        except msgspec.ValidationError as error:
            raise ConfigError(f"{folder / _CHOICES}: {error}") from None
        found = [path for path in (folder / _HOSTS).iterdir() if re.fullmatch(r"node\d+", path.name)]
        hosts = {path.name: path.read_text().strip() for path in sorted(found, key=lambda path: _number(path.name))}
        shared = {name: (folder / name).read_bytes() for name in (ROOT, SECRET_FILE, _TOKEN)}
        return cls(folder, choices, hosts, shared)

    def add(self, host: str) -> str:
        """Give a host a new node id, and return it."""
        node_id = f"node{max(map(_number, self.hosts), default=0) + 1}"
        self.hosts[node_id] = host
        return node_id

    def key(self, name: str) -> bytes:
        """Return the key in a file, or a new one if the operator has deleted it."""
        return path.read_bytes() if (path := self.folder / name).exists() else new_key()

    def argument(self, name: str) -> str:
        """Return a file's path for a printed command, where it must pass neither for an option nor for scp's host."""
        path = str(self.folder / name)
        return shlex.quote(f"./{path}" if re.match(r"-|[^/]*:", path) else path)

    def record(self, *node_ids: str) -> Files:
        return {f"{_HOSTS}/{node_id}": f"{self.hosts[node_id]}\n".encode() for node_id in node_ids}

    def own_files(self, reached_at: Sequence[str]) -> Files:
        """Return the files that belong to no node. The last one marks the folder as complete."""
        title = "Written by `raftkv init`, which reads it again for --add and --renew."
        chosen = {key: value for key, value in msgspec.structs.asdict(self.choices).items() if value != ""}
        return {
            ".gitignore": b"# Everything here is secret, or of no use without the secrets.\n*\n",
            **self.shared,
            **self.record(*self.hosts),
            "admin.env": self._admin_environment(reached_at).encode(errors="surrogateescape"),
            _CHOICES: _toml(title, {"": chosen}).encode(),
        }

    def write(self, contents: Files) -> None:
        """Write files and their folders, for their owner only."""
        for name, content in contents.items():
            for parent in reversed(Path(name).parents):
                (self.folder / parent).mkdir(mode=0o700, parents=True, exist_ok=True)
            write_file(self.folder / name, content)

    def configuration(
        self, node_id: str, members: Mapping[str, str], *, host: str, bind: str, data_dir: str, at: str = ""
    ) -> str:
        """Return a node's raftkv.toml. `members` has the host of each first member, and is empty for a later one.
        `at` comes before the name of each file; it is read-only, so the audit log then lies beside the data."""
        ports, engine = self.choices.ports, self.choices.consensus

        def listens(prefix: str, port: int) -> dict[str, str]:
            advertised = {f"{prefix}advertise": address(host, port)} if bind != host else {}
            return {f"{prefix}bind": address(bind, port), **advertised}

        guarded = {
            "access": "names",
            "token_file": at + _TOKEN,
            "tls_cert_file": at + CHAIN,
            "tls_key_file": at + KEY,
        }
        first = {"members": {name: address(where, ports.raft) for name, where in members.items()}} if members else {}
        begins = {"bootstrap": True} if node_id == next(iter(members), None) else {}
        management = {"management_bind": address(bind, ports.management)}
        tables: dict[str, Mapping[str, Any]] = {
            "cluster": {"name": self.choices.name, "id": self.choices.id, **first, "secret_file": at + SECRET_FILE},
            "node": {"id": node_id, "data_dir": data_dir, **begins, **listens("raft_", ports.raft)},
            "security": {
                "audit_file": f"{data_dir}.audit.jsonl" if at else "audit.jsonl",
                "audit_admin_name": "admin",
            },
            "consensus": {"use": engine},
            f"consensus.{engine}": {
                "tls_certificate_file": at + CHAIN,
                "tls_key_file": at + KEY,
                "tls_authority_file": at + ROOT,
            },
            "transport": {"use": ["http", "etcd"] if self.choices.etcd else ["http"]},
            "transport.http": {**listens("", ports.http), **management, **guarded},
        }
        if self.choices.etcd:
            tables["transport.etcd"] = {**listens("", ports.etcd), **guarded}
        return _toml(
            f"{node_id} at {host}, written by `raftkv init`. `raftkv config show` lists all options.", tables
        )

    def _admin_environment(self, hosts: Sequence[str]) -> str:
        ports = self.choices.ports
        root, token = (shlex.quote(str(self.folder.resolve() / name)) for name in (ROOT, _TOKEN))

        def urls(port: int) -> str:
            return shlex.quote(",".join(f"https://{address(host, port)}" for host in hosts))

        values = {
            "RAFTKV_URL": urls(ports.http),
            "RAFTKV_MANAGEMENT_URL": urls(ports.management),
            "RAFTKV_CA_FILE": root,
            "RAFTKV_TOKEN_FILE": token,
        }
        if self.choices.etcd:
            user = f'"admin:$(cat {token})"'
            values |= {"ETCDCTL_ENDPOINTS": urls(ports.etcd), "ETCDCTL_CACERT": root, "ETCDCTL_USER": user}
        lines = [f"export {name}={value}\n" for name, value in values.items()]
        return f"# Source this file to use {self.choices.name} as its admin.\n{''.join(lines)}"


def _toml(title: str, tables: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a file with only the given keys. The table "" is the top level."""
    parts = [f"# {title}\n"]
    for name, table in tables.items():
        parts += [f"\n[{name}]\n" if name else "", *(f"{key} = {toml_value(each)}\n" for key, each in table.items())]
    return "".join(parts)


def template(name: str) -> str:
    return (files("raftkv_server.cli.init") / "templates" / name).read_text("utf-8")


def _number(node_id: str) -> int:
    return int(node_id.removeprefix("node"))
