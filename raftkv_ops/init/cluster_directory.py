"""The folder that `raftkv init` writes, and what later runs read from it.

    D/cluster.toml            the choices of the first run
    D/hosts/node1             a node's host; empty once it is removed. It stays, so that no id is given twice
    D/hosts/extra             further names for all nodes' certificates, one on each line
    D/ca.pem, D/ca.key        the CA; the key of a user-supplied CA is not copied here
    D/cluster.secret          copied to each node, like the admin's token
    D/admin.token, admin.env  for commands and clients
    D/backup.key              reads the backups, and goes to no node
    D/backup.env              credentials for the backups' target, copied to each node

`machine_files.py` adds a folder for each node, or `kubernetes.py` the manifests; `shared_config.py` fills in what
nodes share.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from importlib.resources import files
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from raftkv_core._util.files import write_file
from raftkv_core.config.cluster_secret import fresh_secret
from raftkv_core.config.sources import File
from raftkv_core.errors import ConfigError
from raftkv_ops.backup_source import CREDENTIALS_VARIABLE, KEY_VARIABLE, SERVICE
from raftkv_ops.init.certificates import new_key
from raftkv_ops.init.host_names import address, is_loopback, parse_host
from raftkv_ops.init.toml_editing import ETC
from raftkv_ops.up.layout import HTTP_PORT
from raftkv_server.auth.token_format import make_token
from raftkv_server.cli.config_rendering import SECRET_FILE, toml_value
from raftkv_server.process.preflight import BY_INIT

__all__ = [
    "BACKUP_KEY",
    "CERTIFICATES",
    "CHAIN",
    "CHECK_BEFORE_DELETING",
    "CHOICES",
    "CONFIGURATION",
    "CREDENTIALS",
    "KEY",
    "ROOT",
    "ROOT_KEY",
    "TOKEN",
    "Choices",
    "Cluster",
    "Files",
    "Ports",
    "template",
]

ROOT: Final = "ca.pem"
ROOT_KEY: Final = "ca.key"
CHAIN: Final = "node.pem"
KEY: Final = "node.key"
CERTIFICATES: Final = (ROOT, CHAIN, KEY)
CONFIGURATION: Final = "raftkv.toml"
BACKUP_KEY: Final = "backup.key"
CREDENTIALS: Final = "backup.env"
_ENVIRONMENT: Final = "admin.env"
_FOLDER: Final = "_raftkv_folder"
"""The shell variable that holds the directory of admin.env."""
TOKEN: Final = "admin.token"  # noqa: S105 - the name of its file
CHECK_BEFORE_DELETING: Final = "raftkv doctor    # go on only if it passes, and the cluster has your data"
"""The step that comes before a removed node's files or volume are deleted."""
CHOICES: Final = "cluster.toml"
_HOSTS: Final = "hosts"
_EXTRA_HOSTS: Final = "hosts/extra"

Files = dict[str, bytes]
"""Contents by path within the cluster's folder."""


class Ports(NamedTuple):
    http: int = HTTP_PORT
    management: int = 6000
    raft: int = 8088
    etcd: int = 2379


class Choices(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The cluster-wide settings chosen with `raftkv init`, which cluster.toml stores for later runs."""

    name: str
    id: str
    consensus: str
    etcd: bool = False
    http_port: int = HTTP_PORT
    namespace: str = ""
    """The Kubernetes namespace; empty for a cluster on machines."""
    ca_file: str = ""
    """The certificate file of a user-supplied CA; empty for the generated CA."""
    ca_key_file: str = ""
    backup: str = ""
    """The address of the backups' target."""
    backup_recipient: str = ""
    """The public key for which backups are encrypted."""
    observers: list[str] | None = None
    """The ids of the nodes that have no vote. Without it, `deploy` leaves all roles as they are."""

    @property
    def backup_folder(self) -> str:
        """The backup target if it is a directory; otherwise empty."""
        return self.backup if self.backup.startswith("/") else ""

    @property
    def ports(self) -> Ports:
        return Ports(*(port + self.http_port - HTTP_PORT for port in Ports()))


@dataclass
class Cluster:
    """In-memory model of the configuration folder that `raftkv init` writes. The folder may not exist yet."""

    folder: Path
    choices: Choices
    hosts: dict[str, str]
    """The host of every node that was made and not removed, by node id, oldest first."""
    shared: Files
    """The files of which each node gets a copy."""
    removed: list[str] = field(default_factory=list)
    """The ids of the removed nodes."""
    extra_hosts: list[str] = field(default_factory=list)
    """Further names and addresses in every node's certificate, such as a proxy's."""

    @classmethod
    def new(cls, folder: Path, choices: Choices, root: bytes) -> Cluster:
        """Return a cluster without nodes, with a new secret and admin token, and the CA certificate `root`."""
        return cls(folder, choices, {}, {ROOT: root, SECRET_FILE: fresh_secret(), TOKEN: make_token() + b"\n"})

    @classmethod
    def read(cls, folder: Path) -> Cluster:
        """Load a cluster's folder. Raises ConfigError if `raftkv init` did not write it, or if it is incomplete."""
        choices = _read_choices(folder)
        host_by_node = _read_hosts(folder)
        cluster = cls(folder, choices, host_by_node, _read_shared_files(folder, choices))
        # A removed node keeps an empty file, so that its id is never given out again.
        cluster.remove([node_id for node_id, host in host_by_node.items() if not host])

        extra_hosts_file = folder / _EXTRA_HOSTS
        if extra_hosts_file.exists():
            try:
                cluster.add_extra_hosts(extra_hosts_file.read_text("utf-8", "replace").split())
            except ConfigError as error:
                raise ConfigError(f"{extra_hosts_file}: {error}") from None
        return cluster

    @property
    def current(self) -> dict[str, str]:
        """Maps each node id to its host, without the nodes that a later node on the same host replaces."""
        newest = {host: node_id for node_id, host in self.hosts.items()}
        return {node_id: host for host, node_id in newest.items()}

    @property
    def former(self) -> set[str]:
        """The ids of the nodes that were removed or replaced."""
        return {*self.removed, *self.hosts} - self.current.keys()

    @property
    def is_trial(self) -> bool:
        return all(map(is_loopback, self.hosts.values()))

    def add(self, host: str) -> str:
        """Assign a new node id to a host, and return the id."""
        node_id = f"node{max(map(_number, [*self.hosts, *self.removed]), default=0) + 1}"
        self.hosts[node_id] = host
        return node_id

    def add_extra_hosts(self, hosts: Sequence[str]) -> None:
        """Add names or addresses to include in every node's certificate. Raises ConfigError for an invalid host."""
        self.extra_hosts = sorted({*self.extra_hosts, *map(parse_host, hosts)})

    def observes(self, node_id: str) -> bool | None:
        """Return whether a node is configured as an observer; None if the cluster's folder does not specify it."""
        return None if self.choices.observers is None else node_id in self.choices.observers

    def check_observers(self) -> None:
        """Raise ConfigError if the observers in cluster.toml are unknown, or leave no voter."""
        observers = {*(self.choices.observers or ())}
        option = f"observers in {self.folder / CHOICES}"
        unknown = sorted(observers - {*self.hosts, *self.removed})
        if unknown:
            raise ConfigError(f"{option}: unknown node {unknown[0]!r}; the nodes are {', '.join(self.current)}")
        if observers >= self.current.keys():
            raise ConfigError(f"{option} lists all nodes as observers; at least one must be a voter")

    def remove(self, node_ids: Sequence[str]) -> None:
        self.hosts = {node_id: host for node_id, host in self.hosts.items() if node_id not in node_ids}
        self.removed += node_ids

    def key(self, name: str) -> bytes:
        """Return the private key from the file `name` in the cluster directory.

        If the operator has deleted the file, return a newly generated key, without saving it.
        """
        path = self.folder / name
        return path.read_bytes() if path.exists() else new_key()

    def argument(self, name: str) -> str:
        """Return a file's shell-quoted path for a printed command, in a form that cannot be mistaken for an option
        or an scp host.
        """
        path = str(self.folder / name)
        return shlex.quote(f"./{path}" if re.match(r"-|[^/]*:", path) else path)

    def record_hosts(self) -> Files:
        """Return the files that depend on the host list: the records in hosts/, and admin.env."""
        hosts = {node_id: f"{host}\n" for node_id, host in self.hosts.items()} | dict.fromkeys(self.removed, "")
        records = {f"{_HOSTS}/{node_id}": line.encode() for node_id, line in hosts.items()}
        return records | self._admin_environment("URL|ENDPOINTS")

    def record_extra_hosts(self) -> Files:
        lines = "".join(f"{host}\n" for host in self.extra_hosts)
        return {_EXTRA_HOSTS: lines.encode()} if lines else {}

    def record_choices(self, variables: str) -> Files:
        """Return the new contents of cluster.toml (the saved `raftkv init` settings) and admin.env.

        The presence of cluster.toml marks the folder as complete. In admin.env, only the environment variables whose
        names match the regex `variables` are updated.
        """
        title = "Written by `raftkv init`, which reads it again in later runs."
        chosen = {
            key: value for key, value in msgspec.structs.asdict(self.choices).items() if value not in ("", None)
        }
        return self._admin_environment(variables) | {CHOICES: _toml(title, {"": chosen}).encode()}

    def missing_environment(self) -> Files:
        """Return admin.env (the admin's environment variables) as a file to write; {} if it already exists."""
        return {} if (self.folder / _ENVIRONMENT).exists() else self._admin_environment(".")

    def own_files(self) -> Files:
        """Return the cluster-level files, as opposed to those of individual nodes."""
        ignored = {} if (self.folder / ".gitignore").exists() else {".gitignore": template("gitignore").encode()}
        return ignored | self.shared | self.record_hosts() | self.record_extra_hosts() | self.record_choices(".")

    def write(self, contents: Files) -> None:
        """Write files and create their directories, with owner-only permissions."""
        for name, content in contents.items():
            for parent in reversed(Path(name).parents):
                (self.folder / parent).mkdir(mode=0o700, parents=True, exist_ok=True)
            write_file(self.folder / name, content)

    def configuration(
        self, node_id: str, members: Mapping[str, str], *, host: str, bind: str, data_dir: str, at: str = ""
    ) -> str:
        """Return the text of a node's raftkv.toml. The node listens on `bind`, and is reached at `host`.

        `members` maps the initial members to their hosts, and is empty for a node that joins later. `at` is the
        directory of the node's secrets and certificates, if they are in a read-only one, as in a pod.
        """
        ports = self.choices.ports
        engine = self.choices.consensus
        cluster_options: dict[str, Any] = {"name": self.choices.name, "id": self.choices.id}
        if members:
            cluster_options["members"] = {name: address(each, ports.raft) for name, each in members.items()}
        node_options: dict[str, Any] = {"id": node_id, "data_dir": data_dir}
        is_first_member = node_id == next(iter(members), None)
        if is_first_member:
            node_options["bootstrap"] = True
        # The directory `at` is read-only, so the audit log is then stored beside the data.
        audit_file = f"{data_dir}.audit.jsonl" if at else "audit.jsonl"

        tables: dict[str, Mapping[str, Any]] = {
            "cluster": {**cluster_options, "secret_file": at + SECRET_FILE},
            "node": {**node_options, **_listen_options("raft_", bind, host, ports.raft)},
            "security": {"audit_file": audit_file, "audit_admin_name": "admin"},
            "consensus": {"use": engine},
            f"consensus.{engine}": {
                "tls_certificate_file": at + CHAIN,
                "tls_key_file": at + KEY,
                "tls_authority_file": at + ROOT,
            },
            **self._transport_tables(bind, host, at),
        }
        title = f"{node_id} at {host}, {BY_INIT}. `raftkv config show` lists all options."
        return _toml(title, tables) + self._backup_tables(at)

    def _transport_tables(self, bind: str, host: str, at: str) -> dict[str, Mapping[str, Any]]:
        """Return the tables for the HTTP API and, if chosen, etcd's API. Both require TLS and a user."""
        ports = self.choices.ports
        security = {
            "access": "names",
            "token_file": at + TOKEN,
            "tls_cert_file": at + CHAIN,
            "tls_key_file": at + KEY,
        }
        management = {"management_bind": address(bind, ports.management)}
        tables: dict[str, Mapping[str, Any]] = {
            "transport": {"use": ["http", "etcd"] if self.choices.etcd else ["http"]},
            "transport.http": {**_listen_options("", bind, host, ports.http), **management, **security},
        }
        if self.choices.etcd:
            tables["transport.etcd"] = {**_listen_options("", bind, host, ports.etcd), **security}
        return tables

    def _backup_tables(self, at: str) -> str:
        if not self.choices.backup:
            return ""
        credentials = {"credentials_file": at + CREDENTIALS} if CREDENTIALS in self.shared else {}
        settings = {"target": self.choices.backup, "recipients": [self.choices.backup_recipient], **credentials}
        return _tables({"service": {"use": [SERVICE]}, f"service.{SERVICE}": settings})

    def host_environment(self, host: str) -> bytes:
        """Return host.env, the environment variables for running `raftkv` commands on a host."""
        ports = self.choices.ports
        return (
            f"RAFTKV_URL=https://{address(host, ports.http)}\n"
            f"RAFTKV_MANAGEMENT_URL=https://{address(host, ports.management)}\n"
            f"RAFTKV_CA_FILE={ETC}{ROOT}\nRAFTKV_TOKEN_FILE={ETC}{TOKEN}\n"
        ).encode()

    def _admin_environment(self, variables: str) -> Files:
        """Return admin.env, updating the variables whose names match the regex `variables`.

        Other lines are preserved.
        """
        values = self._variables()
        path = self.folder / _ENVIRONMENT
        if path.exists():
            text = path.read_text("utf-8", "surrogateescape").removesuffix("\n") + "\n"
            values = {name: value for name, value in values.items() if re.search(variables, name)}
        else:
            text = template(_ENVIRONMENT)

        if f"{_FOLDER}=" not in text and any(_FOLDER in value for value in values.values()):
            raise ConfigError(
                f"{path} does not define {_FOLDER}, so nothing was changed. Move that file aside, and run "
                f"`raftkv init {self.argument('')} --update` to get a new one"
            )

        # Each variable replaces its first `export` line and removes any others, or else is appended.
        for name, value in values.items():
            before, *after = re.split(rf"^export {name}=.*\n", text, flags=re.MULTILINE)
            text = f"{before}export {name}={value}\n{''.join(after)}"
        return {_ENVIRONMENT: text.encode(errors="surrogateescape")}

    def _variables(self) -> dict[str, str]:
        """Return the environment variables with which an admin reaches the cluster (admin.env), shell-quoted."""
        ports = self.choices.ports
        # A cluster on Kubernetes is reached through `kubectl port-forward`.
        is_on_kubernetes = bool(self.choices.namespace)
        hosts = ["localhost"] if is_on_kubernetes else list(dict.fromkeys(self.hosts.values()))

        def urls(port: int) -> str:
            return shlex.quote(",".join(f"https://{address(host, port)}" for host in hosts))

        def path(name: str) -> str:
            """Return a path below the shell variable that holds the folder, so that the folder can be moved."""
            return f'"${_FOLDER}/{name}"'

        values = {
            "RAFTKV_URL": urls(ports.http),
            "RAFTKV_MANAGEMENT_URL": urls(ports.management),
            "RAFTKV_CA_FILE": path(ROOT),
            "RAFTKV_TOKEN_FILE": path(TOKEN),
        }
        if self.choices.etcd:
            user = f'"admin:$(cat {path(TOKEN)})"'
            values |= {"ETCDCTL_ENDPOINTS": urls(ports.etcd), "ETCDCTL_CACERT": path(ROOT), "ETCDCTL_USER": user}

        if self.choices.backup:
            values |= {"RAFTKV_BACKUP_TARGET": shlex.quote(self.choices.backup), KEY_VARIABLE: path(BACKUP_KEY)}
        if CREDENTIALS in self.shared:
            values[CREDENTIALS_VARIABLE] = path(CREDENTIALS)
        return values


def _read_choices(folder: Path) -> Choices:
    if not (folder / CHOICES).is_file():
        raise ConfigError(
            f"{folder} has no {CHOICES}; pass the directory that `raftkv init` wrote, or create one with --hosts"
        )
    try:
        return msgspec.convert(File(folder / CHOICES).table, Choices)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{folder / CHOICES}: {error}") from None


def _read_hosts(folder: Path) -> dict[str, str]:
    """Return each node's host by its id, oldest node first; "" for a removed node."""
    paths = [path for path in (folder / _HOSTS).iterdir() if re.fullmatch(r"node\d+", path.name)]
    return {path.name: path.read_text().strip() for path in sorted(paths, key=lambda path: _number(path.name))}


def _read_shared_files(folder: Path, choices: Choices) -> Files:
    """Return the files of which each node gets a copy. Raises ConfigError if a secret is missing."""
    missing = [name for name in (SECRET_FILE, TOKEN) if not (folder / name).exists()]
    if missing:
        raise ConfigError(
            f"{folder} lacks {' and '.join(missing)}, as secrets are not in git; copy the newest from another "
            f"admin, or from {ETC} on a host"
        )

    shared = {name: (folder / name).read_bytes() for name in (ROOT, SECRET_FILE, TOKEN)}
    backs_up_to_bucket = choices.backup and not choices.backup_folder
    if backs_up_to_bucket:
        shared[CREDENTIALS] = (folder / CREDENTIALS).read_bytes() if (folder / CREDENTIALS).exists() else b""
    return shared


def _listen_options(prefix: str, bind: str, host: str, port: int) -> dict[str, str]:
    """Return a listener's `bind` option, and its `advertise` option if others must use another address."""
    options = {f"{prefix}bind": address(bind, port)}
    if bind != host:
        options[f"{prefix}advertise"] = address(host, port)
    return options


def _toml(title: str, tables: Mapping[str, Mapping[str, Any]]) -> str:
    """Render `tables` as TOML text under the comment `title`. The table named "" holds the top-level keys."""
    return f"# {title}\n{_tables(tables)}"


def _tables(tables: Mapping[str, Mapping[str, Any]]) -> str:
    parts = []
    for name, table in tables.items():
        parts += [f"\n[{name}]\n" if name else "", *(f"{key} = {toml_value(each)}\n" for key, each in table.items())]
    return "".join(parts)


def template(name: str) -> str:
    return (files("raftkv_ops.init") / "templates" / name).read_text("utf-8")


def _number(node_id: str) -> int:
    return int(node_id.removeprefix("node"))
