"""The transport contract for security: each setting that a transport accepts is enforced, or prevents its start.

These tests need no claim, because the node reports a listener as protected from its settings alone. They judge by
what reaches the store, so the client may fail in any way.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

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


class SecurityContract(TransportKit):
    """Tests of `token_file`, `access` and the TLS settings."""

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
        if type(self).connect_with_token is TransportKit.connect_with_token:
            if "access" in self.plugin.settings.__struct_fields__:
                self.unchecked = "the permissions of users: implement `connect_with_token` in the test class"
            return

        with self._serving_if_accepted(tmp_path, {"access": "names"}) as served:
            if not served:
                return
            users = Administration(served.store)
            user = served.host.loop.run(users.add("red", write=["red*"]))["token"]
            admin = served.host.loop.run(users.add("boss", admin=True))["token"]
            if not self._accepts_token(served, admin):
                self.unchecked = "the permissions of users: the transport refuses even an admin's token"
                return

            revision = served.store.revision
            for name, result in self._try_operations(partial(self.connect_with_token, served.address, user)):
                changes = served.call(lambda: served.store.all_changes(revision))
                is_changed = any(not change.key.startswith(b"red") for change in changes)
                rule = f"each request must use its caller's store, but with {name} a user"
                assert not is_changed, f"{rule} changed another user's key"
                assert SECRET.decode() not in repr(result), f"{rule} read another user's key"

    @contextmanager
    def _serving_if_accepted(self, folder: Path, settings: dict[str, str]) -> Iterator[Served | None]:
        """Run the transport with more settings. Yields None if it lacks them, or refuses to start with them."""
        served = None
        with ExitStack() as stack:
            if "tls_cert_file" in settings and self.settings.get("tls_cert_file"):
                self.unchecked = "the TLS settings: they need a test class whose client does not use TLS"
            elif settings.keys() <= set(self.plugin.settings.__struct_fields__):
                with suppress(ConfigError, msgspec.ValidationError, Refused):
                    self.plugin.check(self.make_settings(**settings))
                    served = stack.enter_context(self.serving(folder / "transport", **settings))
                    served.put(b"k", SECRET)
                    served.put(b"red", b"ends a watch that leaves out forbidden keys")
            yield served

    def _connect_as_usual(self, address: Address) -> Client:
        """Return a client that would be served with the settings of the test class."""
        is_protected = any(each.protected for each in self.plugin.listeners(self.make_settings()))
        return self.connect(address, credential=is_protected)

    def _accepts_token(self, served: Served, token: str) -> bool:
        def attempt() -> str:
            try:
                with closing(self.connect_with_token(served.address, token)) as client:
                    client.get(b"k")
            except Unavailable:  # the worker has no list of users yet
                return ""
            except (RequestError, OSError):
                return "refused"
            return "served"

        return bool(eventually(attempt, "a response to an admin") == "served")

    def _assert_no_access(self, served: Served, connect: Callable[[], Client], setting: str, who: str) -> None:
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
