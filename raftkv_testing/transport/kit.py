"""Common parts of the transport contract: creates the transport under test, and selects its tests.

Tests of optional features are marked `@needs("watch")`. For a transport that does not claim the feature, the test
does not exist, instead of being skipped.
"""

from __future__ import annotations

import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Literal, TypeVar, get_args

import msgspec
import pytest

from raftkv_core._util.schema import to_typed
from raftkv_core.addresses import Address
from raftkv_core.errors import RequestError, Unavailable
from raftkv_core.hookspecs import Listener, TransportPlugin
from raftkv_core.interfaces.transport import InProcessTransport
from raftkv_server.frontend import ServingSettings
from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_ports
from raftkv_testing.transport.runner import Host, InProcessHost, ProcessHost
from raftkv_testing.transport.sockets import recorded
from raftkv_testing.transport_client import (
    DEADLINE_S,
    OPERATIONS,
    Client,
    Operation,
    TransportClaim,
    open_socket,
)

__all__ = ["Served", "TransportKit", "eventually", "needs"]

Test = TypeVar("Test", bound=Callable[..., Any])


def needs(*claims: TransportClaim | Literal["limits"]) -> Callable[[Test], Test]:
    """Mark a test to run only if the transport claims all of these features; otherwise it is not collected."""

    def mark(test: Test) -> Test:
        test.needs_capabilities = frozenset(claims)  # type: ignore[attr-defined]
        return test

    return mark


def eventually(condition: Callable[[], Any], what: str) -> Any:
    """Wait for a condition. `what` is the requirement, for the error message."""
    return wait_for(condition, what, DEADLINE_S)


class Served:
    """A running transport and its store."""

    def __init__(self, kit: TransportKit, host: Host) -> None:
        self.host = host
        self.store = host.store
        self._kit = kit
        self._clients: list[Client] = []
        self._handshake_offsets: list[int] = []

    @property
    def listener(self) -> Listener:
        """The listener for clients."""
        wanted = self._kit.listener
        found = [each for each in self.host.listeners if wanted in ("", each.name)]
        assert found, f"listeners(settings) must list the client addresses; it returned {self.host.listeners}"
        return found[0]

    @property
    def address(self) -> Address:
        return Address.parse(self.listener.bind)

    def client(self, *, address: Address | None = None, credential: bool = True) -> Client:
        """Return a new client; it is closed after the test."""
        client = self._kit.connect(address or self.address, credential=credential and self.listener.protected)
        self._clients.append(client)
        return client

    def connect(self) -> socket.socket:
        """Open a raw socket to the transport."""
        try:
            return open_socket(self.address)
        except OSError as error:
            raise AssertionError(f"the server must keep serving; a new connection got {error!r}") from error

    def call(self, function: Callable[[], Any]) -> Any:
        """Call a function on the store's loop."""
        return self.host.loop.call(function)

    def put(self, key: bytes, value: bytes) -> None:
        """Write to the store directly, without the transport."""
        self.call(lambda: self.store.put(key, value))

    def put_on_the_wire(self) -> bytes:
        """Record and return the bytes that a client sends for a put.

        With `has_handshake`, leave out what it sends on closing, and note for `replay` where it awaited a response.
        """
        with recorded(self.address) as wire, closing(self.client(address=wire.address)) as client:
            client.put(b"on-the-wire", b"v" * 100)
            sent_before_close = wire.sent
        self.call(self.store.reset)
        if not self._kit.has_handshake:
            return wire.sent
        self._handshake_offsets = sorted(set(wire.response_offsets))
        return sent_before_close

    def replay(self, connection: socket.socket, request: bytes) -> None:
        """Send the last result of `put_on_the_wire`, or a prefix of it. Waits for each response of a handshake."""
        start = 0
        for offset in self._handshake_offsets:
            if offset < len(request):
                connection.sendall(request[start:offset])
                assert connection.recv(65_536), "the server must respond to a handshake that a client has sent before"
                start = offset
        connection.sendall(request[start:])

    def assert_goes_on(self, after: str) -> None:
        """Check that a new client is served, at once or as soon as a temporary shortage has ended."""
        self.call(self.store.reset)

        def value(client: Client) -> bytes | None:
            client.put(b"goes-on", b"yes")
            return client.get(b"goes-on").value

        found = self._served(value, after)
        assert found == b"yes", f"after {after} the server must keep serving; a new client read {found!r}"

    def assert_proposed(self, count: int, asked: str) -> None:
        """Check the number of proposed commands, after the transport has had time to send more."""
        self.store.error = None
        # Two requests are needed, because the first may be accepted together with earlier connections, and overtake
        # their ends.
        for _ in range(2):
            self._served(lambda client: client.get(b"somebody-else"), "that")
        proposed = len(self.store.commands)
        assert proposed == count, f"{asked}: {proposed} commands reached the store, not {count}"

    def _served(self, request: Callable[[Client], Any], after: str) -> Any:
        """Run a new client's request, and retry it while the server is unavailable. First wait until all of the
        transport's processes have reconnected to the node."""
        eventually(self.host.finds_store, f"after {after} the server must keep serving: connections to the node")

        def attempt() -> tuple[Any] | None:
            """Return the result in a tuple, which ends the wait even if the result is false; None to retry."""
            try:
                return (request(self.client()),)
            except Unavailable:
                return None
            except (OSError, RequestError) as error:
                raise AssertionError(
                    f"after {after} the server must keep serving; a new client got {error!r}"
                ) from error

        return eventually(attempt, f"after {after} the server must keep serving: service of a new client")[0]

    def hang_up(self) -> None:
        """Close all clients."""
        for client in self._clients:
            client.close()
        self._clients.clear()


class TransportKit(ABC):
    """Base class of the transport contract tests; creates the transport under test.

    See `raftkv_testing.transport`.
    """

    plugin: ClassVar[TransportPlugin]
    """The descriptor that the plugin registers."""
    settings: ClassVar[Mapping[str, Any]] = {}
    """The table `[transport.<name>]`. Each `{port}` in a string is replaced by a different free port."""
    claims: ClassVar[frozenset[TransportClaim]] = frozenset()
    """The features that the protocol offers beyond `put` and `get`. The clients of `connect` must implement them."""
    tells_revisions: ClassVar[bool] = True
    """Whether responses contain the store's revision."""
    drops_abandoned: ClassVar[bool] = False
    """True if closing the connection cancels a request, as in gRPC, so that a write may be dropped."""
    has_handshake: ClassVar[bool] = False
    """True if a client must wait for a response before it sends its first request, as in WebSocket."""
    keys: ClassVar[str] = r"[\x00-\xff]+"
    """Regular expression for the keys that the protocol can express, such as `r"[!-~]+"` for printable ASCII."""
    own_operations: ClassVar[tuple[Operation, ...]] = ()
    """Additional operations of its clients. The tests check that they fail and are refused like all others."""
    listener: ClassVar[str] = ""
    """Name of the listener for clients; empty: the first one."""

    capabilities_known: ClassVar[tuple[str, ...]] = (*get_args(TransportClaim), "limits")

    def __init_subclass__(cls) -> None:
        """Reject unknown claims, and remove the tests of unclaimed features by setting them to None."""
        if not hasattr(cls, "plugin"):
            # This is a part of the contract, not yet a plugin's test class.
            return
        claimed = cls.capabilities()
        unknown = claimed - set(cls.capabilities_known)
        if unknown:
            raise TypeError(
                f"{cls.__name__} declares unknown capabilities {unknown}; known: {', '.join(cls.capabilities_known)}"
            )

        for name in dir(cls):
            needed: frozenset[str] = getattr(getattr(cls, name, None), "needs_capabilities", frozenset())
            if not needed <= claimed:
                setattr(cls, name, None)

    @classmethod
    def capabilities(cls) -> frozenset[str]:
        limited = issubclass(cls.plugin.settings, ServingSettings) or cls.limit is not TransportKit.limit
        return cls.claims | {"limits"} if limited else cls.claims

    # ---------------------------------------------------------------- implemented by the plugin's author

    @abstractmethod
    def connect(self, address: Address, *, credential: bool) -> Client:
        """Return a new client for the listener at `address`. `credential`: it sends the credential that `protect`
        created."""

    def connect_with_token(self, address: Address, token: str) -> Client:
        """Return a new client that sends a user's `token`. Without this method, permissions are NOT CHECKED."""
        raise NotImplementedError

    def protect(self, folder: Path) -> Mapping[str, Any]:
        """For the `credentials` feature: return settings that protect the clients' listener.

        Put files that they need into `folder`. By default, this sets `token_file`, with the token `secret`.
        """
        (folder / "tokens").write_text("secret")
        return {"token_file": str(folder / "tokens")}

    def limit(self, *, connections: int | None = None, seconds: float | None = None) -> Mapping[str, Any]:
        """Return settings that limit the number of connections, or the seconds after which a connection without a
        complete request is closed. Limits are tested if the settings are `ServingSettings` or if this method is
        overridden."""
        if connections:
            return {"workers": 1, "connections_max": connections}
        return {"keepalive_s": seconds, "request_timeout_s": seconds}

    # ---------------------------------------------------------------- used by the tests

    def told(self, revision: int) -> int | None:
        """Return the revision expected in a response; None if the protocol reports no revisions."""
        return revision if self.tells_revisions else None

    def operations(self, *, writes_only: bool = False) -> list[Operation]:
        """Return one operation of each kind that the protocol offers."""
        offered = [each for each in OPERATIONS if each.claim is None or each.claim in self.claims]
        return [each for each in (*offered, *self.own_operations) if each.is_write or not writes_only]

    @classmethod
    def make_settings(cls, **more: Any) -> msgspec.Struct:
        """Validate the settings with the plugin's schema, as the core does."""
        settings: msgspec.Struct = to_typed(_with_ports({**cls.settings, **more}), cls.plugin.settings)
        return settings

    def host(self, folder: Path, **more: Any) -> Host:
        """Create the transport and its store without starting them; `more` overrides settings of the class."""
        settings = self.make_settings(**more)
        if self.plugin.load:
            return InProcessHost(self.factory(), self.plugin, settings)
        return ProcessHost(self.plugin, settings, folder)

    @classmethod
    def factory(cls) -> type[InProcessTransport]:
        module, _, name = cls.plugin.load.partition(":")
        found: type[InProcessTransport] = getattr(import_module(module), name)
        return found

    @contextmanager
    def hosting(self, folder: Path, **more: Any) -> Iterator[Host]:
        """Yield a transport and its store that are not started yet (see `host`), and close them afterwards."""
        host = self.host(folder, **more)
        try:
            yield host
        finally:
            host.close()

    @contextmanager
    def serving(self, folder: Path, **more: Any) -> Iterator[Served]:
        """Run a dedicated instance of the transport, instead of the shared one."""
        with self.hosting(folder, **more) as host, self._started(host) as served:
            yield served

    @contextmanager
    def _started(self, host: Host) -> Iterator[Served]:
        host.start()
        served = Served(self, host)
        try:
            yield served
        finally:
            served.hang_up()

    @pytest.fixture(scope="class")
    @classmethod
    def shared(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
        """A fixture with one running transport, shared by all tests of the class that do not stop it."""
        with cls().serving(tmp_path_factory.mktemp("transport")) as served:
            yield served

    @pytest.fixture
    def served(self, shared: Served) -> Iterator[Served]:
        """The shared transport, after its store was reset and all of its processes have reconnected."""
        shared.call(shared.store.reset)
        eventually(shared.host.finds_store, "connections to a node that came back")
        yield shared
        shared.call(shared.store.reset)
        shared.hang_up()


def _with_ports(value: Any) -> Any:
    """Return a copy of nested settings in which each `{port}` is replaced by a different free port."""
    if isinstance(value, str):
        while "{port}" in value:
            value = value.replace("{port}", str(free_ports(1)[0]), 1)
        return value
    if isinstance(value, Mapping):
        return {name: _with_ports(inner) for name, inner in value.items()}
    return [_with_ports(inner) for inner in value] if isinstance(value, list) else value
