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
            description="Name of the cluster. Peers with another cluster name are refused.",
            min_length=1,
            max_length=64,
        ),
    ] = "raftkv"
    id: Annotated[
        str,
        Meta(
            description="32 hex digits that never change (`raftkv config new` generates them). Empty: the "
            "bootstrapping node generates them, and joining nodes adopt them.",
            pattern=r"^([0-9a-f]{32})?$",
        ),
    ] = ""
    members: Annotated[
        dict[str, str],
        Meta(
            description="The first members: node id to Raft address (host:port). Empty: this node alone. Later, an "
            "address here overrides the one that a member joined with."
        ),
    ] = msgspec.field(default_factory=dict)
    secret_file: Annotated[
        str,
        Meta(
            description="File with the secret that members prove to each other (`raftkv config secret` creates one); "
            "every node needs a copy. Empty: peers need no secret."
        ),
    ] = ""
    previous_secret_file: Annotated[
        str, Meta(description="File with the old secret, which is accepted too while the secret is being replaced.")
    ] = ""
    settings: Annotated[
        dict[str, int],
        Meta(
            description="Initial values of the replicated settings, read only at bootstrap; later changes go through "
            "the log."
        ),
    ] = msgspec.field(default_factory=dict)


class NodeSettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """This node's identity, addresses and behaviour in the cluster."""

    id: Annotated[
        str,
        Meta(
            description="Unique in the cluster, and never reused for another node. Letters, digits, . _ -",
            pattern=NODE_ID_PATTERN,
        ),
    ] = "node1"
    data_dir: Annotated[
        str, Meta(description="Directory for all of the node's data. Only one node may use it.", min_length=1)
    ] = "data"
    bootstrap: Annotated[
        bool,
        Meta(
            description="Start a new cluster. Takes effect only while the data directory is empty, and only after "
            "all cluster.members have confirmed that they belong to no cluster."
        ),
    ] = False
    join_addr: Annotated[
        str,
        Meta(
            description="Management address (host:port) of a member whose cluster this node joins; several, with "
            "commas, are tried in order, and so are all IP addresses of a name. Takes effect when the node starts "
            "with an empty data directory, until it is a member. Empty: do not join."
        ),
    ] = ""
    join_as_observer: Annotated[
        bool,
        Meta(description="Join at join_addr without a vote. It does not change the role of a node that has joined."),
    ] = False
    auto_join: Annotated[
        bool,
        Meta(
            description="The node's id is generated in its data directory. If that is empty, the node joins at "
            "join_addr, and replaces any member at its own address. Only `raftkv begin` bootstraps a cluster."
        ),
    ] = False
    join_token_file: Annotated[
        str, Meta(description="File with the token that join_addr requires, on its own line. Empty: none.")
    ] = ""
    join_ca_file: Annotated[
        str,
        Meta(
            description="PEM file with the certificates to trust at join_addr; turns on TLS. Empty: no TLS, or the "
            "system's certificates if join_cert_file is set."
        ),
    ] = ""
    join_cert_file: Annotated[
        str,
        Meta(
            description="PEM file with a client certificate and its unencrypted key, for a join_addr that requires "
            "one. Empty: none."
        ),
    ] = ""
    raft_bind: Annotated[str, Meta(description="Where peers connect (host:port); used by replicated engines.")] = (
        "127.0.0.1:8088"
    )
    raft_advertise: Annotated[
        str, Meta(description="The address that peers use to reach this node (host:port). Empty: raft_bind.")
    ] = ""
    raft_insecure: Annotated[
        bool, Meta(description="Allow raft_bind beyond loopback without cluster.secret_file: any host may join.")
    ] = False
    self_repair: Annotated[
        bool, Meta(description="Repair a corrupt store from another member. false: only report the corruption.")
    ] = True
    leader_priority: Annotated[
        int, Meta(description="Leadership moves to the healthy member with the highest number.", ge=0, le=1_000)
    ] = 0
    auto_transfer: Annotated[
        bool,
        Meta(description="Give up leadership when impaired, and request it by leader_priority. false: do neither."),
    ] = True
    zone: Annotated[
        str, Meta(description="The zone or rack that this node would fail with, for `raftkv doctor`.", max_length=64)
    ] = ""
    hang_timeout_s: Annotated[
        float,
        Meta(
            description="Seconds without progress after which a process of the node is replaced; a worker gets half. "
            "At least 10. 0: never, for debuggers.",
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
            description="Sync to disk before acknowledging a write. Costs one fdatasync per group of writes. "
            "false: a power loss loses the newest acknowledged writes; a crash of the process alone does not."
        ),
    ] = True
    unsafe: Annotated[
        bool,
        Meta(
            description="Allow sync = false in a cluster, where a power loss may then undo writes that clients have "
            "read."
        ),
    ] = False
    segment_bytes: Annotated[
        int,
        Meta(description="Size of one segment file; the log is trimmed by whole segments.", ge=16 << 20, le=1 << 30),
    ] = 64 << 20
    keep_entries: Annotated[
        int,
        Meta(
            description="Entries to keep after they are stored, so that a slow follower needs no snapshot. -1: "
            "10,000, and more with the store's size while a member is down.",
            ge=-1,
        ),
    ] = -1
    keep_bytes: Annotated[
        int,
        Meta(
            description="Limits the bytes of log that keep_entries retains, rounded up to whole segments, so that "
            "large entries do not fill the disk. -1: 256 MiB, and up to half of the store while a member is down.",
            ge=-1,
        ),
    ] = -1
    stall_s: Annotated[
        float, Meta(description="Seconds. If a sync takes longer, the disk has stalled and the node stops.", gt=0)
    ] = 30.0


class LimitSettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """Request and resource limits of this node; never above the format's hard limits (`raftkv_core.limits`)."""

    value_bytes: Annotated[int, Meta(description="Largest value of a key.", ge=1, le=LARGE_VALUE_BYTES_MAX)] = (
        LARGE_VALUE_BYTES_MAX
    )
    queue_commands: Annotated[
        int, Meta(description="Commands that may wait for their outcome; further ones are refused at once.", ge=1)
    ] = 20_000
    queue_bytes: Annotated[
        int,
        Meta(
            description="Bytes of commands that may wait; further ones are refused at once. Never more than a "
            "quarter of space_low_bytes, divided by the number of cluster.members, so that accepted commands "
            "can be stored; and never less than the largest command.",
            ge=1 << 20,
        ),
    ] = 64 << 20
    request_timeout_s: Annotated[float, Meta(description="Seconds. Timeout of requests that set none.", gt=0)] = 5.0
    commit_delay_ms: Annotated[
        int,
        Meta(
            description="Milliseconds. Longest wait before a storage commit; stale reads may lag behind by as much. "
            "A crash loses nothing: the node replays its log.",
            ge=0,
            le=10_000,
        ),
    ] = 1_000
    buffer_bytes: Annotated[
        int,
        Meta(
            description="Bytes of applied writes that may wait for a storage commit; above it, applying pauses. "
            "Never more than a quarter of space_low_bytes, so that deletes still work when space is low.",
            ge=8 << 20,
        ),
    ] = 64 << 20
    space_low_bytes: Annotated[
        int,
        Meta(
            description="With less free space than this, the node refuses writes that grow the store. If the store "
            "has a size limit, the threshold is at most a quarter of it (below 32 MiB: 8 MiB or half of it). 0: "
            "never refuse, and stop the node when the store is full.",
            ge=0,
        ),
    ] = 256 << 20
    pin_max_s: Annotated[
        float,
        Meta(
            description="Seconds after which the rest of a backup, or of a snapshot for a follower, is spooled to a "
            "file, if there is enough free space.",
            gt=0,
        ),
    ] = 300.0


class SecuritySettings(Struct, forbid_unknown_fields=True, kw_only=True):
    """This node's settings for authentication, the audit log and the certificate expiry alarm."""

    cut_off_s: Annotated[
        float,
        Meta(
            description="Seconds without contact to a leader after which this node refuses the tokens of users, "
            "which may have been removed meanwhile. At least 5; 0: never refuse.",
            ge=0,
        ),
    ] = 30.0
    audit_file: Annotated[
        str,
        Meta(
            description="File for the audit log, one JSON object per line: changes of users, members and settings, "
            "backups and refusals. Empty: none."
        ),
    ] = ""
    audit_bytes_max: Annotated[
        int,
        Meta(description="At this size, audit_file is rotated to .1, replacing an older file. 0: never.", ge=0),
    ] = 0
    audit_prefixes: Annotated[
        list[str], Meta(description="Changes of keys with these prefixes also go to audit_file; values never do.")
    ] = msgspec.field(default_factory=list)
    audit_admin_name: Annotated[
        str,
        Meta(
            description="User in the audit log for the admins of token files. Empty: none.", pattern=r"^[!-~]{0,64}$"
        ),
    ] = ""
    certificate_notice_s: Annotated[
        float, Meta(description="Seconds before this node's certificates expire at which the alarm is raised.", ge=0)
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
        Meta(description="console: for people. json: for programs, one object per line.", pattern="^(console|json)$"),
    ] = "console"
    level: Annotated[
        str, Meta(description="The lowest level that is written.", pattern="^(debug|info|warning|error)$")
    ] = "info"
    slow_request_s: Annotated[
        float, Meta(description="Seconds from which a request or a write is logged as slow. 0: never.", ge=0)
    ] = 1.0


class PluginsSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Extra plugin files to load, and installed plugins to disable."""

    files: Annotated[
        list[str], Meta(description="Python files that are plugins; they need no package and no installation.")
    ] = msgspec.field(default_factory=list)
    disabled: Annotated[list[str], Meta(description="Names of plugins, entry points or distributions to ignore.")] = (
        msgspec.field(default_factory=list)
    )


class StorageSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Selects the storage engine. Nodes of one cluster may use different engines."""

    use: Annotated[
        str, Meta(description="The storage engine. Default: lmdb if it is installed, else memory.", min_length=1)
    ] = "lmdb"


class ConsensusSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Selects the consensus engine, which orders and replicates writes; the same on every node."""

    use: Annotated[
        str,
        Meta(
            description="The consensus engine. solo: one node, no replication. pysyncobj: RaftKV's own Raft, with "
            "PySyncObj's leader election. sidecar: HashiCorp Raft, an established library.",
            min_length=1,
        ),
    ] = "solo"


class TransportSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Selects the transports: the protocols that clients use."""

    use: Annotated[
        list[str], Meta(description="Any number of transports. Default: http if it is installed, else none.")
    ] = msgspec.field(default_factory=lambda: ["http"])


class ExtensionSection(Struct, forbid_unknown_fields=True, kw_only=True):
    """Plugins that add behaviour; `raftkv plugins` lists the installed ones of this kind."""

    use: Annotated[list[str], Meta(description="Any number of plugins, in order.")] = []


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
