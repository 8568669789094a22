"""The hooks of plugin API v1, and the descriptors that plugins register.

A plugin is an entry point in the group `raftkv.v1` that names a module which imports little:

    [project.entry-points."raftkv.v1"]
    lmdb = "raftkv_storage_lmdb.plugin"

The module's hook implementations register descriptors. Each descriptor has the path of an object that is imported
only when the plugin is selected:

    @hookimpl
    def raftkv_register_storage(register):
        register(StoragePlugin(name="lmdb", settings=LmdbSettings, capabilities=lambda settings: {...},
                               load="raftkv_storage_lmdb.lmdb_storage:LmdbStorage"))

Hooks are called once, at start; they never run on the data path.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Literal, Protocol

import msgspec
import pluggy

from raftkv_core.interfaces.consensus import ConsensusCapability
from raftkv_core.interfaces.storage import StorageCapability

__all__ = [
    "API_VERSION",
    "ENTRY_POINT_GROUP",
    "CommandPlugin",
    "ConsensusPlugin",
    "ExtensionPlugin",
    "Listener",
    "MiddlewarePlugin",
    "NoSettings",
    "Register",
    "ServicePlugin",
    "SignInPlugin",
    "StoragePlugin",
    "TransportPlugin",
    "WriteCheckPlugin",
    "hookimpl",
    "hookspec",
    "raftkv_register_commands",
    "raftkv_register_consensus",
    "raftkv_register_middleware",
    "raftkv_register_service",
    "raftkv_register_sign_in",
    "raftkv_register_storage",
    "raftkv_register_transport",
    "raftkv_register_write_check",
]

API_VERSION = 1
ENTRY_POINT_GROUP = f"raftkv.v{API_VERSION}"

hookspec = pluggy.HookspecMarker("raftkv")
hookimpl = pluggy.HookimplMarker("raftkv")


class NoSettings(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The schema of a plugin without settings."""


@dataclass(frozen=True, slots=True)
class StoragePlugin:
    """Plugin descriptor of a storage engine. `load` names a subclass of `raftkv_core.interfaces.storage.Storage`."""

    name: str
    """The name for `[storage] use`."""
    load: str
    """`package.module:attribute`, imported only when the configuration selects the plugin."""
    capabilities: Callable[[Any], frozenset[StorageCapability]]
    """Returns the engine's capabilities under the given settings.

    An engine that wraps another may look that one up with `Registry.discover()` here.
    """
    settings: type[msgspec.Struct] = NoSettings
    """Schema of `[storage.<name>]`, with `forbid_unknown_fields=True` and a description for each field
    (`msgspec.Meta(description=…)`)."""
    summary: str = ""
    """One line of description, for `raftkv plugins --json`."""
    kind: Literal["storage"] = "storage"
    check: Callable[[Any], None] = field(default=lambda _settings: None)
    """Raises ConfigError if this host lacks a resource that the settings name; see `TransportPlugin.check`."""


@dataclass(frozen=True, slots=True)
class ConsensusPlugin:
    """Plugin descriptor of a consensus engine.

    `load` names a subclass of `raftkv_core.interfaces.consensus.Consensus`.
    """

    name: str
    """The name for `[consensus] use`."""
    load: str
    """`package.module:attribute`, imported only when the configuration selects the plugin."""
    capabilities: Callable[[Any], frozenset[ConsensusCapability]]
    """Returns the engine's capabilities under the given settings."""
    settings: type[msgspec.Struct] = NoSettings
    """Schema of `[consensus.<name>]`, like `StoragePlugin.settings`."""
    summary: str = ""
    """One line of description, for `raftkv plugins --json`."""
    kind: Literal["consensus"] = "consensus"
    protected: Callable[[Any], bool] = field(default=lambda _settings: False)
    """Whether these settings authenticate peers without the cluster's secret, which is then optional."""
    check: Callable[[Any], None] = field(default=lambda _settings: None)
    """Raises ConfigError, with a remedy, if this host lacks something that these settings need, such as a program.

    Called before a node starts, by `raftkv config check`, by `raftkv plugins` with default settings, and by
    `raftkv migrate` before it changes anything.
    """
    prepare: Callable[[Any], None] = field(default=lambda _settings: None)
    """Installs or builds what `check` would report as missing, if possible; raises the same errors. Called in the
    foreground, before `check`, and only where the engine will run: before a node starts, and by `raftkv migrate`. It
    may take minutes, and reports its progress on standard error."""
    listeners: Callable[[Any], Sequence[Listener]] = field(default=lambda _settings: ())
    """Returns the addresses on which the engine itself accepts client writes, excluding `raft_bind`."""


@dataclass(frozen=True, slots=True)
class TransportPlugin:
    """Plugin descriptor of a transport: a server for one client protocol.

    It runs either in its own processes (`command`) or in the node's process (`load`); set exactly one.
    """

    name: str
    """The name for `[transport] use`."""
    settings: type[msgspec.Struct] = NoSettings
    """Schema of `[transport.<name>]`, like `StoragePlugin.settings`."""
    command: Callable[[Any], Sequence[str]] | None = None
    """Returns the command line for these settings.

    The supervisor runs it with RAFTKV_RESOLVED set to the path of the resolved configuration, and its processes call
    `raftkv_server.frontend.worker.connect()`. A process that does so exits with the supervisor; it must stop its own
    children.
    """
    load: str = ""
    """The import path of an `InProcessTransport` subclass."""
    listeners: Callable[[Any], Sequence[Listener]] = field(default=lambda _settings: ())
    """Returns the addresses that these settings bind, so that the core can check ports and credentials before the
    start."""
    summary: str = ""
    """One line of description, for `raftkv plugins --json`."""
    kind: Literal["transport"] = "transport"
    stop_s: Callable[[Any], float] = field(default=lambda _settings: 30.0)
    """Returns the grace period in seconds between SIGTERM and SIGKILL, in which running requests must finish."""
    waits: bool = False
    """Whether the transport's first process calls `raftkv_server.process.children.wait_for_node()` before it listens.

    The supervisor then starts it together with the node, so that both import at the same time.
    """
    check: Callable[[Any], None] = field(default=lambda _settings: None)
    """Raises ConfigError, with a remedy, if this host lacks something that these settings name, such as a token file.

    Called before a node starts and by `raftkv config check`.
    """
    dry_run: str = ""
    """`package.module:function`, which `raftkv config check` calls with the `Config` and the `Registry`. It loads the
    code that only the transport's processes would, returns warnings, and raises ConfigError if they could not start.
    """


@dataclass(frozen=True, slots=True)
class Listener:
    """One address that a transport binds."""

    name: str
    """The name in messages; unique within the transport."""
    bind: str
    """`host:port` or `unix:/path`."""
    protected: bool = False
    """Whether the listener requires a credential. With TLS, also set `asks_for_credential`."""
    insecure: bool = False
    """Whether the configuration allows the listener to lack a credential, even beyond loopback or beside a listener
    that requires one."""
    advertise: str = ""
    """The address for clients, `host:port`; empty: `bind`."""
    asks_for_credential: bool | None = None
    """Whether clients must authenticate; TLS alone does not count. None: as `protected` says, but with TLS only if
    `access`, `token_file` or `tls_client_ca_file` requires a credential."""
    is_encrypted: bool | None = None
    """Whether the listener uses TLS. None: inferred from the plugin's settings."""


@dataclass(frozen=True, slots=True)
class CommandPlugin:
    """Plugin descriptor of a `raftkv` subcommand.

    `load` names a typer app or a click command, imported when it is invoked.
    """

    name: str
    load: str
    """`package.module:attribute`."""
    help: str = ""
    """One line for `raftkv --help`, which does not import the command."""
    kind: Literal["command"] = "command"
    group: str = ""
    """The command's heading in `raftkv --help`, such as `Keys` or a new one. The default names its distribution."""


@dataclass(frozen=True, slots=True)
class ExtensionPlugin:
    """Base class of the descriptors for service, authentication, write-validation and middleware plugins.

    See `raftkv_core.interfaces.extensions`.
    """

    kind: ClassVar[str]
    name: str
    """The name for `[<kind>] use`."""
    load: str
    """`package.module:attribute`, imported only when the configuration selects the plugin."""
    settings: type[msgspec.Struct] = NoSettings
    """Schema of `[<kind>.<name>]`, like `StoragePlugin.settings`."""
    summary: str = ""
    """One line of description, for `raftkv plugins --json`."""
    requires: Mapping[str, str] = field(default_factory=dict)
    """The plugin's optional dependencies: maps each top-level module to its pip requirement (`pyjwt>=2`)."""
    check: Callable[[Any], None] = field(default=lambda _settings: None)
    """Raises ConfigError if this host lacks a resource that the settings name; see `TransportPlugin.check`."""

    def why_incomplete(self) -> str:
        """Return a message with the command that installs what `requires` lacks; "" if nothing is missing."""
        missing = {module: what for module, what in self.requires.items() if not _is_installed(module)}
        if not missing:
            return ""

        install = [sys.executable, "-m", "pip", "install"]
        if not _is_installed("pip"):  # as after `uv tool install`
            install = ["uv", "pip", "install", "--python", sys.executable]
        command = shlex.join([*install, *dict.fromkeys(missing.values())])
        return f"module {next(iter(missing))!r} is missing; install it with: {command}"


def _is_installed(module: str) -> bool:
    """Return whether a module is installed, without importing it.

    Distributions can share a namespace package, so its next level is checked too.
    """
    top, *inner = module.split(".")
    spec = find_spec(top)
    if spec is None:
        return False
    if spec.origin or not inner:  # only a namespace package has no origin
        return True

    places = [Path(folder, inner[0]) for folder in spec.submodule_search_locations or ()]
    return any(place.is_dir() or place.with_suffix(".py").is_file() for place in places)


@dataclass(frozen=True, slots=True)
class ServicePlugin(ExtensionPlugin):
    """Plugin descriptor of a background job that runs alongside the node. `load` names a `Service`."""

    kind = "service"
    leader_only: bool = False
    """Run the service only while this node is the leader."""


class SignInPlugin(ExtensionPlugin):
    """Plugin descriptor of an authentication method, such as JWT. `load` names a subclass of `SignIn`."""

    kind = "sign_in"


@dataclass(frozen=True, slots=True)
class WriteCheckPlugin(ExtensionPlugin):
    """Plugin descriptor of a validator that may reject writes. `load` names a subclass of `WriteCheck`."""

    kind = "write_check"
    rules_prefix: bytes = b""
    """A copy of `WriteCheck.rules_prefix`, so that `raftkv doctor` finds stored rules while the check is disabled."""


class MiddlewarePlugin(ExtensionPlugin):
    """Falcon middleware around the HTTP API. `load` names a class or function that takes the settings and returns an
    ASGI middleware component. It is called in each worker, and by `raftkv config check`."""

    kind = "middleware"


Configurable = StoragePlugin | ConsensusPlugin | TransportPlugin | ExtensionPlugin
Descriptor = Configurable | CommandPlugin


class Register(Protocol):
    def __call__(self, plugin: Any) -> None: ...


@hookspec
def raftkv_register_storage(register: Register) -> None:
    """Call register(StoragePlugin(...)) once per storage engine."""


@hookspec
def raftkv_register_consensus(register: Register) -> None:
    """Call register(ConsensusPlugin(...)) once per consensus engine."""


@hookspec
def raftkv_register_transport(register: Register) -> None:
    """Call register(TransportPlugin(...)) once per transport."""


@hookspec
def raftkv_register_service(register: Register) -> None:
    """Call register(ServicePlugin(...)) once per service."""


@hookspec
def raftkv_register_sign_in(register: Register) -> None:
    """Call register(SignInPlugin(...)) once per authentication method."""


@hookspec
def raftkv_register_write_check(register: Register) -> None:
    """Call register(WriteCheckPlugin(...)) once per write validator."""


@hookspec
def raftkv_register_middleware(register: Register) -> None:
    """Call register(MiddlewarePlugin(...)) once per HTTP middleware."""


@hookspec
def raftkv_register_commands(register: Register) -> None:
    """Call register(CommandPlugin(...)) once per command of the command line."""
