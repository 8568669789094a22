"""Configuration: one TOML file, the environment and options, resolved into one `Config`.

Precedence: option > environment > file > default. The supervisor resolves the configuration once and writes the
result to `run/resolved.json`; the node and its workers read that file (`Config.from_json`), never the TOML.

    registry = Registry.discover()
    resolution = load_config(Path("raftkv.toml"), registry=registry)
    resolution.config.node.data_dir; resolution.origins["node.data_dir"]; resolution.warnings

msgspec is the only schema library: it validates and converts in C, imports in a few milliseconds (which matters at
start-up), and a plugin's schema is a plain typed class.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from raftkv_core._util.masking import mask_secrets
from raftkv_core._util.text_files import read_tokens
from raftkv_core.limits import LARGE_VALUE_BYTES_MAX, NODE_ID_PATTERN

if TYPE_CHECKING:
    from raftkv_core.hookspecs import ExtensionPlugin
    from raftkv_core.registry import Registry

__all__ = [
    "EXTENSION_KINDS",
    "PLUGIN_SECTIONS",
    "SECTIONS",
    "ClusterSettings",
    "Config",
    "ConsensusSection",
    "ExtensionSection",
    "LimitSettings",
    "LogSettings",
    "LoggingSettings",
    "NodeSettings",
    "PluginsSection",
    "Resolution",
    "SecuritySettings",
    "Selected",
    "StorageSection",
    "TransportSection",
    "load_config",
    "mask_secrets",
    "read_tokens",
]


class ClusterSettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """Cluster-wide settings; the same on every node."""

    name: Annotated[
        str,
        Meta(
            description="The name of the cluster. A node refuses peers that have another name.",
            min_length=1,
            max_length=64,
        ),
    ] = "raftkv"
    id: Annotated[
        str,
        Meta(
            description="The cluster's permanent id, as 32 hex digits. `raftkv config new` generates one. If it "
            "is empty, the node that bootstraps the cluster generates the id, and joining nodes "
            "adopt it.",
            pattern=r"^([0-9a-f]{32})?$",
        ),
    ] = ""
    members: Annotated[
        dict[str, str],
        Meta(
            description="The first members of the cluster, as a table from node id to Raft address (host:port). "
            "If it is empty, this node is the only member. An address in this table overrides the "
            "address with which a member joined."
        ),
    ] = msgspec.field(default_factory=dict)
    secret_file: Annotated[
        str,
        Meta(
            description="The file with the secret by which members authenticate each other. Create it with "
            "`raftkv config secret`, and copy it to every node. Without it, peers need no secret."
        ),
    ] = ""
    previous_secret_file: Annotated[
        str,
        Meta(
            description="The file with the old secret. Set it while you replace the secret, so that both are "
            "accepted."
        ),
    ] = ""
    settings: Annotated[
        dict[str, int],
        Meta(
            description="The initial values of the replicated settings. They are read only when the cluster is "
            "bootstrapped. To change them later, use `raftkv settings`."
        ),
    ] = msgspec.field(default_factory=dict)


class NodeSettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """This node's identity, addresses and behaviour in the cluster."""

    id: Annotated[
        str,
        Meta(
            description="The node's id, made of letters, digits, dots, underscores and hyphens. It must be "
            "unique in the cluster. Never reuse it for another node.",
            pattern=NODE_ID_PATTERN,
        ),
    ] = "node1"
    data_dir: Annotated[
        str, Meta(description="The directory for all of the node's data. No other node may use it.", min_length=1)
    ] = "data"
    bootstrap: Annotated[
        bool,
        Meta(
            description="Whether this node starts a new cluster. It does so only if its data directory is "
            "empty, and all of cluster.members have confirmed that they belong to no cluster."
        ),
    ] = False
    join_addr: Annotated[
        str,
        Meta(
            description="To join a running cluster, set this to the management address (host:port) of a member. "
            "Separate several addresses with commas. The node tries them in order, and all IP "
            "addresses of each name. Only a node that starts with an empty data directory joins, "
            "and it keeps trying until it is a member."
        ),
    ] = ""
    join_as_observer: Annotated[
        bool,
        Meta(
            description="Whether the node joins as an observer, which is a member without a vote. This has no "
            "effect once the node has joined."
        ),
    ] = False
    auto_join: Annotated[
        bool,
        Meta(
            description="Whether the node generates its own id and joins by itself. Whenever its data directory "
            "is empty, it joins at join_addr, and replaces any member at its own address. Such a node "
            "starts a cluster only if you run `raftkv begin`."
        ),
    ] = False
    join_token_file: Annotated[
        str, Meta(description="The file with the token that the member at join_addr requires, on a line of its own.")
    ] = ""
    join_ca_file: Annotated[
        str,
        Meta(
            description="A PEM file with the CA certificates to trust at join_addr. Setting it turns on TLS. If "
            "you set only join_cert_file, the node trusts the system's certificates."
        ),
    ] = ""
    join_cert_file: Annotated[
        str,
        Meta(
            description="A PEM file with a client certificate and its unencrypted key. Set it if the member at "
            "join_addr requires one."
        ),
    ] = ""
    raft_bind: Annotated[
        str,
        Meta(
            description="The address (host:port) on which the node listens for other members. Only replicated "
            "engines use it."
        ),
    ] = "127.0.0.1:8088"
    raft_advertise: Annotated[
        str,
        Meta(
            description="The address (host:port) that other members use to reach this node. If it is empty, "
            "they use raft_bind."
        ),
    ] = ""
    raft_insecure: Annotated[
        bool,
        Meta(
            description="Allow raft_bind to be an address beyond loopback without cluster.secret_file. Any host "
            "that reaches the address can then join."
        ),
    ] = False
    self_repair: Annotated[
        bool,
        Meta(
            description="Whether the node repairs a corrupt store with a copy from another member. If false, it "
            "only reports the corruption."
        ),
    ] = True
    leader_priority: Annotated[
        int, Meta(description="Leadership moves to the healthy member with the highest priority.", ge=0, le=1_000)
    ] = 0
    auto_transfer: Annotated[
        bool,
        Meta(
            description="Whether the node gives up leadership when it is impaired, and requests leadership when "
            "it has the highest leader_priority."
        ),
    ] = True
    zone: Annotated[
        str,
        Meta(
            description="The availability zone or rack that this node is in. `raftkv doctor` uses it to tell "
            "which members would fail together.",
            max_length=64,
        ),
    ] = ""
    hang_timeout_s: Annotated[
        float,
        Meta(
            description="A process of the node is replaced after this many seconds without progress, and a "
            "worker after half as many. Set at least 10, or 0 to turn this off while you use a "
            "debugger.",
            ge=0,
            le=86_400,
        ),
    ] = 60.0

    def __post_init__(self) -> None:
        if 0 < self.hang_timeout_s < 10:
            raise ValueError("hang_timeout_s must be at least 10, or healthy processes are killed; 0 turns it off")

    @property
    def join_addresses(self) -> list[str]:
        return [each.strip() for each in self.join_addr.split(",")] if self.join_addr else []


class LogSettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """The write-ahead log, which lets acknowledged writes survive a crash."""

    sync: Annotated[
        bool,
        Meta(
            description="Whether a write is synced to disk before it is acknowledged, which costs one fdatasync "
            "for each group of writes. If false, a power loss loses the newest acknowledged "
            "writes, although a crash of the process does not."
        ),
    ] = True
    unsafe: Annotated[
        bool,
        Meta(
            description="Allow sync = false in a cluster. A power loss can then undo writes that clients have "
            "already read."
        ),
    ] = False
    segment_bytes: Annotated[
        int,
        Meta(description="The size of one log file. The log is trimmed by whole files.", ge=16 << 20, le=1 << 30),
    ] = 64 << 20
    keep_entries: Annotated[
        int,
        Meta(
            description="How many entries the log keeps after they are in the storage, so that a slow follower "
            "needs no snapshot. -1 means 10,000, and more in a large store while a member is down.",
            ge=-1,
        ),
    ] = -1
    keep_bytes: Annotated[
        int,
        Meta(
            description="The most bytes that the log keeps for keep_entries, rounded up to whole files, so that "
            "large entries do not fill the disk. -1 means 256 MiB, and up to half of the store's "
            "size while a member is down.",
            ge=-1,
        ),
    ] = -1
    stall_s: Annotated[
        float, Meta(description="The node stops if one sync of the log takes longer than this many seconds.", gt=0)
    ] = 30.0


class LimitSettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """Request and resource limits of this node; never above the format's hard limits (`raftkv_core.limits`)."""

    value_bytes: Annotated[int, Meta(description="The maximum size of a value.", ge=1, le=LARGE_VALUE_BYTES_MAX)] = (
        LARGE_VALUE_BYTES_MAX
    )
    queue_commands: Annotated[
        int, Meta(description="How many writes may wait for their outcome at once. Further writes are refused.", ge=1)
    ] = 20_000
    queue_bytes: Annotated[
        int,
        Meta(
            description="How many bytes of writes may wait at once. Further writes are refused. So that "
            "accepted writes can be stored, the node uses at most a quarter of space_low_bytes, "
            "divided by the number of cluster.members. The largest possible write always fits.",
            ge=1 << 20,
        ),
    ] = 64 << 20
    request_timeout_s: Annotated[
        float, Meta(description="The timeout, in seconds, of a request that does not set its own.", gt=0)
    ] = 5.0
    commit_delay_ms: Annotated[
        int,
        Meta(
            description="The longest time, in milliseconds, before applied writes are committed to the storage. "
            "Stale reads may lag by this much. A crash loses nothing, because the node replays its "
            "log.",
            ge=0,
            le=10_000,
        ),
    ] = 1_000
    buffer_bytes: Annotated[
        int,
        Meta(
            description="How many bytes of applied writes may wait for a storage commit before the node pauses "
            "applying. It uses at most a quarter of space_low_bytes, so that deletes still work "
            "when space is low.",
            ge=8 << 20,
        ),
    ] = 64 << 20
    space_low_bytes: Annotated[
        int,
        Meta(
            description="With less free space than this, the node refuses writes that grow the store. If the "
            "store has a size limit, the threshold is at most a quarter of that limit; for a limit "
            "below 32 MiB, it is at most 8 MiB or half of the limit. With 0, the node refuses "
            "nothing, and stops when the store is full.",
            ge=0,
        ),
    ] = 256 << 20
    pin_max_s: Annotated[
        float,
        Meta(
            description="If a backup or a snapshot for a follower takes longer than this many seconds, the node "
            "copies the rest of it to a temporary file, provided that there is enough free space.",
            gt=0,
        ),
    ] = 300.0


class SecuritySettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """This node's settings for authentication, the audit log and the certificate expiry alarm."""

    cut_off_s: Annotated[
        float,
        Meta(
            description="After this many seconds without contact to a leader, the node refuses the tokens of "
            "users, because they may have been revoked meanwhile. Set at least 5, or 0 to never "
            "refuse them.",
            ge=0,
        ),
    ] = 30.0
    audit_file: Annotated[
        str,
        Meta(
            description="The file for the audit log, which records changes of users, members and settings, "
            "backups, and refusals, as one JSON object on each line. If it is not set, there is no "
            "audit file."
        ),
    ] = ""
    audit_bytes_max: Annotated[
        int,
        Meta(
            description="When audit_file reaches this size, it is renamed with the suffix .1, which replaces an "
            "older file. With 0, it is never rotated.",
            ge=0,
        ),
    ] = 0
    audit_prefixes: Annotated[
        list[str],
        Meta(
            description="Changes of keys with these prefixes are also recorded in audit_file, without their values."
        ),
    ] = msgspec.field(default_factory=list)
    audit_admin_name: Annotated[
        str,
        Meta(
            description="The user name that the audit log shows for admins who use a token of a token file.",
            pattern=r"^[!-~]{0,64}$",
        ),
    ] = ""
    certificate_notice_s: Annotated[
        float, Meta(description="How many seconds before its certificates expire the node raises an alarm.", ge=0)
    ] = 14 * 86_400.0

    def __post_init__(self) -> None:
        if 0 < self.cut_off_s < 5:
            raise ValueError("cut_off_s must be 0 or at least 5: a node needs up to 5 s to refresh its user list")
        if self.audit_prefixes and not self.audit_file:
            raise ValueError("audit_prefixes is set without audit_file; set audit_file too")


class LoggingSettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """Format and level of the log messages written to standard error."""

    format: Annotated[
        str,
        Meta(
            description="The log's format. console is for people, and json writes one object on each line for "
            "programs.",
            pattern="^(console|json)$",
        ),
    ] = "console"
    level: Annotated[
        str, Meta(description="The lowest level that is written.", pattern="^(debug|info|warning|error)$")
    ] = "info"
    slow_request_s: Annotated[
        float,
        Meta(
            description="A request or a write that takes this many seconds is logged as slow. With 0, none is.", ge=0
        ),
    ] = 1.0


class PluginsSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Extra plugin files to load, and installed plugins to disable."""

    files: Annotated[
        list[str], Meta(description="Python files to load as plugins. They need not be packaged or installed.")
    ] = msgspec.field(default_factory=list)
    disabled: Annotated[
        list[str], Meta(description="The names of plugins, entry points or distributions that the node ignores.")
    ] = msgspec.field(default_factory=list)


class StorageSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Selects the storage engine. Nodes of one cluster may use different engines."""

    use: Annotated[
        str,
        Meta(
            description="The storage engine. The default is lmdb if it is installed, and otherwise memory.",
            min_length=1,
        ),
    ] = "lmdb"


class ConsensusSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Selects the consensus engine, which orders and replicates writes; the same on every node."""

    use: Annotated[
        str,
        Meta(
            description="The consensus engine. solo runs one node without replication. pysyncobj is RaftKV's "
            "own Raft, with PySyncObj's leader election. sidecar runs HashiCorp Raft, an "
            "established library.",
            min_length=1,
        ),
    ] = "solo"


class TransportSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Selects the transports: the protocols that clients use."""

    use: Annotated[
        list[str],
        Meta(
            description="The transports that serve clients. The default is http if it is installed, and "
            "otherwise none."
        ),
    ] = msgspec.field(default_factory=lambda: ["http"])


class ExtensionSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Plugins that add behaviour; `raftkv plugins` lists the installed ones of this kind."""

    use: Annotated[list[str], Meta(description="The plugins of this kind that the node uses, in order.")] = []


EXTENSION_KINDS: Final = ("service", "sign_in", "write_check", "middleware")

SECTIONS: Final[Mapping[str, type[Struct]]] = MappingProxyType(
    {
        "cluster": ClusterSettings,
        "node": NodeSettings,
        "log": LogSettings,
        "limits": LimitSettings,
        "security": SecuritySettings,
        "logging": LoggingSettings,
        "plugins": PluginsSection,
    }
)
"""The core's tables, by name."""

PLUGIN_SECTIONS: Final[Mapping[str, type[Struct]]] = MappingProxyType(
    {
        "storage": StorageSection,
        "consensus": ConsensusSection,
        "transport": TransportSection,
        **dict.fromkeys(EXTENSION_KINDS, ExtensionSection),
    }
)
"""Tables with a `use` key, which also hold the tables of the plugins."""


class Selected(Struct, forbid_unknown_fields=True, kw_only=True):
    """A selected plugin and its validated settings as plain values; `Registry.settings` converts them to its
    schema."""

    name: str
    settings: dict[str, Any] = msgspec.field(default_factory=dict)


class Config(Struct, forbid_unknown_fields=True, kw_only=True):
    """The resolved configuration of one node. Paths are absolute."""

    cluster: ClusterSettings = msgspec.field(default_factory=ClusterSettings)
    node: NodeSettings = msgspec.field(default_factory=NodeSettings)
    log: LogSettings = msgspec.field(default_factory=LogSettings)
    limits: LimitSettings = msgspec.field(default_factory=LimitSettings)
    security: SecuritySettings = msgspec.field(default_factory=SecuritySettings)
    logging: LoggingSettings = msgspec.field(default_factory=LoggingSettings)
    storage: Selected
    consensus: Selected
    transports: list[Selected]
    disabled: list[str] = msgspec.field(default_factory=list)
    """`[plugins] disabled`."""
    plugin_files: list[str] = msgspec.field(default_factory=list)
    """`[plugins] files`."""
    extensions: dict[str, list[Selected]] = msgspec.field(default_factory=dict)
    """The selected services, authentication plugins, write checks and middleware, by kind; a kind without any is
    absent.
    """

    def extensions_of(self, kind: str, registry: Registry) -> list[tuple[ExtensionPlugin, Any]]:
        """Return descriptor and settings of each selected plugin of one kind. Raises PluginError."""
        found = [(registry.extension(kind, each.name), each.settings) for each in self.extensions.get(kind, ())]
        return [(plugin, registry.settings(plugin, table)) for plugin, table in found]

    @classmethod
    def from_json(cls, data: bytes) -> Config:
        """Parse the JSON that `to_json` produced."""
        return msgspec.json.decode(data, type=cls)

    def to_json(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self), indent=2)


@dataclass(frozen=True, slots=True)
class Resolution:
    """The result of `load_config`: the configuration, the origin of each value, and warnings for the operator."""

    config: Config
    origins: dict[str, str]
    """By dotted key (`storage.lmdb.map_size`): `FILE:LINE`, `environment NAME`, `option` or `default`."""
    warnings: list[str]


def load_config(
    path: Path | None,
    *,
    environ: Mapping[str, str] = os.environ,
    options: Mapping[str, Any] = MappingProxyType({}),
    registry: Registry,
) -> Resolution:
    """Resolve and check the configuration of one node. Starts nothing and imports no engine.

    path: the TOML file, or None to use only the other sources.
    options: by dotted key (`{"node.data_dir": "/srv/raftkv"}`).
    registry: `[plugins]` is applied to it; use it together with the result.

    Raises ConfigError (PluginError for plugins) with file, line, key and remedy.
    """
    from raftkv_core.config.loading import Loader  # noqa: PLC0415  (not needed to read run/resolved.json)

    return Loader(path, environ, options, registry).load()
