"""The transport contract for security: each setting that a transport accepts is enforced, or prevents its start.

These tests need no claim, because the node reports a listener as protected from its settings alone. They judge by
what reaches the store, so the client may fail in any way.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import pytest

from raftkv_core.addresses import Address
from raftkv_core.errors import ConfigError, RequestError, Unavailable
from raftkv_ops.init.certificates import Authority, new_key
from raftkv_server.auth import Administration
from raftkv_testing.transport.kit import Served, TransportKit, eventually
from raftkv_testing.transport.runner import Refused
from raftkv_testing.transport_client import Client

__all__ = ["SecurityContract"]

SECRET: Final = b"confidential"
"""The value of the key `k`, which the standard operations use."""
DATA_CALLS: Final = frozenset({"propose", "get", "get_many", "range", "query", "changes", "history", "backup"})
ADMIN_TOKEN: Final = "Vq7TzL2mXw9RkB4d"  # noqa: S105 - only for tests
UNKNOWN_TOKEN: Final = "Hn3PcY8sJf5WgD6u"  # noqa: S105 - only for tests
OVERLAPPING_CLIENTS: Final = 4
"""Clients for each user: enough for both users to meet in one worker."""
OVERLAPPING_ROUNDS: Final = 40


class _Users(NamedTuple):
    """A running transport with an admin, and a user who may access only the keys that begin with `red`."""

    served: Served
    connect_as_user: Callable[[], Client]
    connect_as_admin: Callable[[], Client]


class SecurityContract(TransportKit):
    """Tests of `token_file`, `access` and the TLS settings, and that no token is logged."""

    unchecked = ""
    """What the running test could not check, for the summary."""

    @pytest.mark.parametrize("setting", ["token_file", "access"])
    def test_client_without_a_token_is_refused(self, tmp_path: Path, setting: str) -> None:
        """With `token_file` or `access = "names"`, no request of an anonymous client reaches the store."""
        (tmp_path / "tokens").write_text("not-known-to-the-client")
        value = "names" if setting == "access" else str(tmp_path / "tokens")
        with self._serving_if_accepted(tmp_path, {setting: value}) as served:
            if served:
                connect = partial(self.connect, served.address, credential=False)
                self._assert_no_access(served, connect, setting, "a client without a token")

    def test_clear_text_client_is_refused(self, tmp_path: Path) -> None:
        """With a certificate, no request without TLS reaches the store."""
        with self._serving_if_accepted(tmp_path, _write_certificate(tmp_path)) as served:
            if served:
                connect = partial(self._connect_as_usual, served.address)
                self._assert_no_access(served, connect, "tls_cert_file", "a client without TLS")

    def test_client_without_a_certificate_is_refused(self, tmp_path: Path) -> None:
        """With `tls_client_ca_file`, no request of a TLS client without a certificate reaches the store."""
        settings = {**_write_certificate(tmp_path), "tls_client_ca_file": str(tmp_path / "ca.pem")}
        with self._serving_if_accepted(tmp_path, settings) as served:
            if served:
                with _tls_proxy(served, tmp_path / "ca.pem") as proxy:
                    connect = partial(self._connect_as_usual, proxy)
                    self._assert_no_access(served, connect, "tls_client_ca_file", "a client without a certificate")

    def test_user_cannot_access_keys_of_another_user(self, tmp_path: Path) -> None:
        """With `access = "names"`, a user can neither read nor change a key outside its permissions."""
        with self._serving_users(tmp_path) as users:
            if not users:
                return
            served, revision = users.served, users.served.store.revision
            for name, result in self._try_operations(users.connect_as_user):
                rule = f"each request must use its caller's store, but with {name} a user"
                assert not _has_foreign_changes(served, revision), f"{rule} changed another user's key"
                assert SECRET.decode() not in repr(result), f"{rule} read another user's key"

    def test_concurrent_requests_keep_their_own_permissions(self, tmp_path: Path) -> None:
        """A user's request does not get the permissions of an admin's request that overlaps with it."""
        with self._serving_users(tmp_path) as users:
            if not users:
                return
            revision = users.served.store.revision
            with ThreadPoolExecutor(2 * OVERLAPPING_CLIENTS) as pool:
                admins, attempts = [], []
                for _ in range(OVERLAPPING_CLIENTS):
                    admins.append(pool.submit(_repeat_requests, users.connect_as_admin, b"red"))
                    attempts.append(pool.submit(_repeat_requests, users.connect_as_user, b"k"))

            rule = "keep a caller's store in a local variable, not in `self`: beside an admin's requests, a user"
            assert not _has_foreign_changes(users.served, revision), f"{rule} changed another user's key"
            assert not any(attempt.result() for attempt in attempts), f"{rule} read another user's key"
            assert any(admin.result() for admin in admins), "an admin must be served beside a user's refused requests"

    @pytest.mark.parametrize("setting", ["token_file", "access"])
    def test_tokens_are_not_logged(self, tmp_path: Path, setting: str) -> None:
        """Neither an accepted nor a refused token appears in the transport's output, even at the level `debug`.

        `setting` is the option that turns tokens on: `access` for users, or one that names a file of tokens.
        """
        has_setting = setting in self.plugin.settings.__struct_fields__
        can_send_token = type(self).connect_with_token is not TransportKit.connect_with_token
        if not can_send_token:
            if has_setting or "credentials" in self.claims:
                self.unchecked = "that no token is logged: implement `connect_with_token` in the test class"
            return

        (tmp_path / "tokens").write_text(ADMIN_TOKEN)
        value = "names" if setting == "access" else str(tmp_path / "tokens")
        with self._serving_if_accepted(tmp_path, {setting: value}, logs_debug=True) as served:
            if not served:
                # The transport does not support this setting.
                return
            token = ADMIN_TOKEN
            if setting == "access":
                token = served.host.loop.run(Administration(served.store).add("boss", admin=True))["token"]
            if not self._accepts_token(served, token):
                self.unchecked = f"that no accepted token is logged: with `{setting}`, even an admin's is refused"

            for each in (token, UNKNOWN_TOKEN):
                list(self._try_operations(partial(self.connect_with_token, served.address, each)))

            # A transport may log a request after its response, or buffer its output, so it is stopped first.
            served.host.stop(1.0)
            leaks = [line for line in served.host.output().splitlines() if token in line or UNKNOWN_TOKEN in line]
            assert not leaks, f"a transport must never log a token, but its output has: {leaks[0]}"

    @contextmanager
    def _serving_users(self, folder: Path) -> Iterator[_Users | None]:
        """Run the transport with `access = "names"` and two users. Yields None if permissions cannot be tested."""
        if type(self).connect_with_token is TransportKit.connect_with_token:
            if "access" in self.plugin.settings.__struct_fields__:
                self.unchecked = "the permissions of users: implement `connect_with_token` in the test class"
            yield None
            return
        with self._serving_if_accepted(folder, {"access": "names"}) as served:
            yield self._add_users(served) if served else None

    def _add_users(self, served: Served) -> _Users | None:
        """Add the user `red` and an admin, and return how to connect as each; None if even the admin is refused."""
        users = Administration(served.store)
        user = served.host.loop.run(users.add("red", write=["red*"]))["token"]
        admin = served.host.loop.run(users.add("boss", admin=True))["token"]
        if not self._accepts_token(served, admin):
            self.unchecked = "the permissions of users: the transport refuses even an admin's token"
            return None
        connect = partial(self.connect_with_token, served.address)
        return _Users(served, partial(connect, user), partial(connect, admin))

    @contextmanager
    def _serving_if_accepted(
        self, folder: Path, settings: dict[str, str], *, logs_debug: bool = False
    ) -> Iterator[Served | None]:
        """Run the transport with more settings. Yields None if it lacks them, or refuses to start with them."""
        served = None
        with ExitStack() as stack:
            if "tls_cert_file" in settings and self.settings.get("tls_cert_file"):
                self.unchecked = "the TLS settings: they need a test class whose client does not use TLS"
            elif settings.keys() <= set(self.plugin.settings.__struct_fields__):
                with suppress(ConfigError, msgspec.ValidationError, Refused):
                    self.plugin.check(self.make_settings(**settings))
                    host = stack.enter_context(self.hosting(folder / "transport", **settings))
                    if logs_debug:
                        host.enable_debug_log()
                    served = stack.enter_context(self._started(host))
                    served.put(b"k", SECRET)
                    served.put(b"red", b"ends a watch that leaves out forbidden keys")
            yield served

    def _connect_as_usual(self, address: Address) -> Client:
        """Return a client that would be served with the settings of the test class."""
        is_protected = any(each.protected for each in self.plugin.listeners(self.make_settings()))
        return self.connect(address, credential=is_protected)

    def _accepts_token(self, served: Served, token: str) -> bool:
        """Return whether a client with this token is served, once the transport no longer reports Unavailable."""

        def attempt() -> str:
            try:
                with closing(self.connect_with_token(served.address, token)) as client:
                    client.get(b"k")
            except Unavailable:
                # The worker has no list of users yet.
                return ""
            except (RequestError, OSError):
                return "refused"
            return "served"

        return bool(eventually(attempt, "a response to an admin") == "served")

    def _assert_no_access(self, served: Served, connect: Callable[[], Client], setting: str, who: str) -> None:
        """Check that no operation of a client from `connect` reaches the store's data."""
        served.call(served.store.reset)
        for name, _result in self._try_operations(connect):
            calls = {call for call, _options in served.call(served.store.asked.copy)}
            assert calls.isdisjoint(DATA_CALLS), (
                f"a transport must enforce {setting} or refuse to start with it, but {name} by {who} reached the "
                "store. StreamTransport and ProtocolTransport enforce it"
            )

    def _try_operations(self, connect: Callable[[], Client]) -> Iterator[tuple[str, object]]:
        """Run each operation on a new client. Yields its name, and its result or error."""
        requests = {operation.name: operation.run for operation in self.operations()}
        if "watch" in self.claims:
            requests["watch"] = lambda client: next(client.watch(0))
        for name, request in requests.items():
            try:
                with closing(connect()) as client:
                    result = request(client)
            except Exception as error:  # noqa: BLE001 - a client may raise anything for a TLS alert
                result = error
            yield name, result


def _has_foreign_changes(served: Served, revision: int) -> bool:
    """Return whether a key outside the user's permissions has changed after `revision`."""
    changes = served.call(partial(served.store.all_changes, revision))
    return any(not change.key.startswith(b"red") for change in changes)


def _repeat_requests(connect: Callable[[], Client], key: bytes) -> bool:
    """Get and put `key` many times, despite refusals. Return whether any get returned a value."""
    has_read = False
    # Both loops share this iterator, so that a new connection continues the count.
    rounds = iter(range(OVERLAPPING_ROUNDS))
    for _connection in rounds:
        # A refusal may close the connection, and a client may then raise anything.
        with suppress(Exception), closing(connect()) as client:
            for _round in rounds:
                with suppress(RequestError):
                    has_read |= client.get(key).value is not None
                with suppress(RequestError):
                    client.put(key, b"v")
    return has_read


def _write_certificate(folder: Path) -> dict[str, str]:
    """Write a CA as `ca.pem`, and a server's certificate and key. Return the settings for the latter two."""
    authority = Authority.create("test", new_key())
    key = new_key()
    (folder / "ca.pem").write_bytes(authority.root)
    (folder / "key.pem").write_bytes(key)
    (folder / "cert.pem").write_bytes(authority.issue("node", ["localhost"], key))
    return {"tls_cert_file": str(folder / "cert.pem"), "tls_key_file": str(folder / "key.pem")}


@contextmanager
def _tls_proxy(served: Served, ca_file: Path) -> Iterator[Address]:
    """Yield an address that forwards clear-text connections to the transport, over TLS without a certificate."""
    context = ssl.create_default_context(cafile=ca_file)

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while (data := await reader.read(1 << 16)) and not writer.is_closing():
                writer.write(data)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            replies, requests = await asyncio.open_connection(
                *served.address, ssl=context, server_hostname="localhost"
            )
            await asyncio.gather(copy(reader, requests), copy(replies, writer))

    server: Any = served.host.loop.run(asyncio.start_server(forward, "127.0.0.1", 0))
    try:
        yield Address(*server.sockets[0].getsockname())
    finally:
        served.call(server.close)
