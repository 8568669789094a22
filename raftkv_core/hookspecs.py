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
    """A storage engine. `load` names a subclass of `raftkv_core.interfaces.storage.Storage`."""

    name: str
    """The name for `[storage] use`."""
    load: str
    """`package.module:attribute`, imported only when the configuration selects the plugin."""
    capabilities: Callable[[Any], frozenset[StorageCapability]]
    """The capabilities with these settings, which may be fewer than the engine's best. An engine that wraps another
    may ask `Registry.discover()` for it here."""
    settings: type[msgspec.Struct] = NoSettings
    """Schema of `[storage.<name>]`, with `forbid_unknown_fields=True` and a description for each field
    (`msgspec.Meta(description=…)`)."""
    summary: str = ""
    """One line of description, for `raftkv plugins --json`."""
    kind: Literal["storage"] = "storage"
    check: Callable[[Any], None] = field(default=lambda _settings: None)
    """Raises ConfigError if this machine lacks something that these settings name, as for a transport."""


@dataclass(frozen=True, slots=True)
class ConsensusPlugin:
    """A consensus engine. `load` names a subclass of `raftkv_core.interfaces.consensus.Consensus`."""

    name: str
    """The name for `[consensus] use`."""
    load: str
    """`package.module:attribute`, imported only when the configuration selects the plugin."""
    capabilities: Callable[[Any], frozenset[ConsensusCapability]]
    """The capabilities with these settings, which may be fewer than the engine's best."""
    settings: type[msgspec.Struct] = NoSettings
    """Schema of `[consensus.<name>]`, as for storage."""
    summary: str = ""
    """One line of description, for `raftkv plugins --json`."""
    kind: Literal["consensus"] = "consensus"
    protected: Callable[[Any], bool] = field(default=lambda _settings: False)
    """Whether these settings authenticate peers without the cluster's secret, which is then optional."""
    check: Callable[[Any], None] = field(default=lambda _settings: None)
    """Raises ConfigError, with a remedy, if this machine lacks something that these settings need, such as a program.
    Called before a node starts, by `raftkv config check`, by `raftkv plugins` with default settings, and by
    `raftkv migrate` before it changes anything."""
    prepare: Callable[[Any], None] = field(default=lambda _settings: None)
    """Installs or builds what `check` would report as missing, if possible; raises the same errors. Called in the
    foreground, before `check`, and only where the engine will run: before a node starts, and by `raftkv migrate`. It
    may take minutes, and reports its progress on standard error."""
    listeners: Callable[[Any], Sequence[Listener]] = field(default=lambda _settings: ())
    """Returns the addresses at which these settings take writes from clients, as for a transport; not `raft_bind`."""


@dataclass(frozen=True, slots=True)
class TransportPlugin:
    """A transport for clients. It runs either in its own processes (`command`) or in the node's (`load`); set exactly
    one."""

    name: str
    """The name for `[transport] use`."""
    settings: type[msgspec.Struct] = NoSettings
    """Schema of `[transport.<name>]`, as for storage."""
    command: Callable[[Any], Sequence[str]] | None = None
    """Returns the command line for these settings. The supervisor runs it with RAFTKV_RESOLVED set to the path of the
    resolved configuration, and its processes call `raftkv_server.frontend.worker.connect()`. A process that does
    so ends with the supervisor; it must stop its own children."""
    load: str = ""
    """The path of an `InProcessTransport`."""
    listeners: Callable[[Any], Sequence[Listener]] = field(default=lambda _settings: ())
    """Returns the addresses that these settings bind, so that the core can check ports and credentials before the
    start."""
    summary: str = ""
    """One line of description, for `raftkv plugins --json`."""
    kind: Literal["transport"] = "transport"
    stop_s: Callable[[Any], float] = field(default=lambda _settings: 30.0)
    """Seconds that its processes may take to end after SIGTERM, including running requests; then they are killed."""
    waits: bool = False
    """Whether its first process calls `raftkv_server.process.children.wait_for_node()` before it listens. The
    supervisor then starts it together with the node, so that both import at the same time."""
    check: Callable[[Any], None] = field(default=lambda _settings: None)
    """Raises ConfigError, with a remedy, if this machine lacks something that these settings name, such as a token
    file. Called before a node starts and by `raftkv config check`."""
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
    """It requires a credential or uses TLS."""
    insecure: bool = False
    """The configuration allows it beyond loopback without a credential or TLS."""
    advertise: str = ""
    """The address for clients, `host:port`; empty: `bind`."""
    asks_for_credential: bool | None = None
    """Whether clients need one; with TLS alone they do not. None: guessed from the names of the settings."""
    is_encrypted: bool | None = None
    """Whether it uses TLS. None: guessed likewise."""


@dataclass(frozen=True, slots=True)
class CommandPlugin:
    """A command of `raftkv`. `load` names a typer app or a click command, imported when it is invoked."""

    name: str
    load: str
    """`package.module:attribute`."""
    help: str = ""
    """One line for `raftkv --help`, which does not import the command."""
    kind: Literal["command"] = "command"
    group: str = ""
    """Its heading in `raftkv --help`, such as `Keys` or a new one; by default, one that names its distribution."""


@dataclass(frozen=True, slots=True)
class ExtensionPlugin:
    """The fields that the next four descriptors share. `raftkv_core.interfaces.extensions` has their contracts."""

    kind: ClassVar[str]
    name: str
    """The name for `[<kind>] use`."""
    load: str
    """`package.module:attribute`, imported only when the configuration selects the plugin."""
    settings: type[msgspec.Struct] = NoSettings
    """Schema of `[<kind>.<name>]`, as for storage."""
    summary: str = ""
    """One line of description, for `raftkv plugins --json`."""
    requires: Mapping[str, str] = field(default_factory=dict)
    """Optional libraries that it needs: each top-level module, with what pip installs for it (`pyjwt>=2`)."""
    check: Callable[[Any], None] = field(default=lambda _settings: None)
    """Raises ConfigError if this machine lacks something that these settings name, as for a transport."""

    def why_incomplete(self) -> str:
        """Say how to install the libraries of `requires` that are missing; "" if none is."""
        missing = {module: what for module, what in self.requires.items() if not _is_installed(module)}
        command = shlex.join([sys.executable, "-m", "pip", "install", *dict.fromkeys(missing.values())])
        return f"module {next(iter(missing))!r} is missing; install it with: {command}" if missing else ""


def _is_installed(module: str) -> bool:
    """Find a module without importing it. Distributions share a namespace package, so its next level counts too."""
    top, *inner = module.split(".")
    spec = find_spec(top)
    if spec is None or spec.origin or not inner:
        return spec is not None
    places = [Path(folder, inner[0]) for folder in spec.submodule_search_locations or ()]
    return any(place.is_dir() or place.with_suffix(".py").is_file() for place in places)


@dataclass(frozen=True, slots=True)
class ServicePlugin(ExtensionPlugin):
    """A job beside the node. `load` names a `Service`."""

    kind = "service"
    leader_only: bool = False
    """Run it only while this node is the leader."""


class SignInPlugin(ExtensionPlugin):
    """A further kind of credential. `load` names a subclass of `SignIn`."""

    kind = "sign_in"


@dataclass(frozen=True, slots=True)
class WriteCheckPlugin(ExtensionPlugin):
    """A check of puts. `load` names a subclass of `WriteCheck`."""

    kind = "write_check"
    rules_prefix: bytes = b""
    """That of the class, so that the doctor finds stored rules while the check is not selected."""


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
    """Call register(SignInPlugin(...)) once per sign-in."""


@hookspec
def raftkv_register_write_check(register: Register) -> None:
    """Call register(WriteCheckPlugin(...)) once per write check."""


@hookspec
def raftkv_register_middleware(register: Register) -> None:
    """Call register(MiddlewarePlugin(...)) once per HTTP middleware."""


@hookspec
def raftkv_register_commands(register: Register) -> None:
    """Call register(CommandPlugin(...)) once per command of the command line."""
