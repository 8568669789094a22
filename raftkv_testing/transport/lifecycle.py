"""The transport contract, part five: listeners, start and stop, and no access beyond the store."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from raftkv_core.addresses import Address
from raftkv_core.errors import OutcomeUnknown, RaftkvError, RequestError
from raftkv_testing.transport.kit import Served, TransportKit, eventually, needs
from raftkv_testing.transport.runner import Host, InProcessHost, ProcessHost, Refused
from raftkv_testing.transport.sockets import numeric
from raftkv_testing.transport_client import DEADLINE_S, accepts

__all__ = ["LifecycleContract"]

LONG_S: Final = 3_600.0
"""A deadline that no test reaches."""
SHORT_S: Final = 0.3
REFUSAL_ROUNDS_MAX: Final = 5

ENGINE: Final = "raftkv_storage_memory.memory_storage"
"""The storage engine in the configuration of a process under test."""


class LifecycleContract(TransportKit):
    """Tests of a transport's startup, listeners, access protection and shutdown."""

    def test_it_listens_where_it_says(self, served: Served) -> None:
        """The transport binds exactly the addresses in `listeners(settings)`."""
        stated = {numeric(Address.parse(listener.bind)) for listener in served.host.listeners}
        bound = served.host.bound()
        assert bound == stated, f"listeners(settings) must list the bound addresses: it lists {stated}, not {bound}"

    def test_clients_are_served_when_it_has_started(self, tmp_path: Path) -> None:
        """The first request after the start succeeds without a retry."""
        with self.hosting(tmp_path) as host:
            host.start()
            served = Served(self, host)
            try:
                assert served.client().put(b"first", b"v") == self.told(1)
            except OSError as error:
                raise AssertionError(
                    f"start() must wait until the transport serves; a client got {error!r}"
                ) from error
            finally:
                served.hang_up()

    def test_a_port_in_use_is_a_clear_error(self, tmp_path: Path) -> None:
        """If a listener's port is taken, the transport fails to start, names the port, and leaves none bound."""
        with self.hosting(tmp_path / "count") as host:
            count = len(host.listeners)
        for number in range(count):
            with self.hosting(tmp_path / str(number)) as host:
                taken = Address.parse(host.listeners[number].bind)
                refusal = self._refusal_to_start(host, taken)
                stated = str(refusal)
                assert str(taken.port) in stated, f"a port in use must be a clear error that names it: {stated!r}"
                assert "Traceback" not in stated, f"a port in use must be one clear line: {stated}"
                assert refusal.error is None or isinstance(refusal.error, RaftkvError), (
                    f"a port in use must be a ConfigError, not {refusal.error!r}"
                )
                assert not host.bound(), "a transport that did not start must leave nothing bound"

    def _refusal_to_start(self, host: Host, taken: Address) -> Refused:
        with _listening(taken):
            try:
                host.start()
            except Refused as refusal:
                return refusal
        raise AssertionError(f"a port in use must prevent the start, but the transport started on busy {taken}")

    def test_a_stop_finishes_what_is_under_way(self, tmp_path: Path) -> None:
        """During shutdown, a pending request still completes, while new clients are refused."""
        with self.serving(tmp_path) as served, ThreadPoolExecutor(2) as pool:
            served.call(served.store.hold)
            try:
                put = pool.submit(served.client().put, b"under-way", b"v")
                eventually(lambda: served.store.held, "a command under way")
                stop = pool.submit(served.host.stop, LONG_S)
                eventually(
                    lambda: not accepts(served.address), "a stop must take no new clients: the end of listening"
                )
                assert not stop.done(), "a stop must wait for in-flight requests"
            finally:
                served.call(served.store.release)

            try:
                assert put.result(DEADLINE_S) == self.told(1)
            except (OSError, RequestError) as error:
                raise AssertionError(f"a stop must finish in-flight requests; the client got {error!r}") from error

            stop.result(DEADLINE_S)
            self._assert_over(served.host)

    def test_a_stop_does_not_wait_for_ever(self, tmp_path: Path) -> None:
        """At the shutdown deadline, pending requests are abandoned and not reported as successful."""
        with self.serving(tmp_path) as served, ThreadPoolExecutor(1) as pool:
            served.call(served.store.hold)
            try:
                put = pool.submit(served.client().put, b"under-way", b"v")
                eventually(lambda: served.store.held, "a command under way")
                self._stop(served.host, SHORT_S, "a stop must end at its deadline, whatever is under way")
                error = put.exception(DEADLINE_S)
            finally:
                served.call(served.store.release)

            unknown = isinstance(error, OSError) or (isinstance(error, RequestError) and error.outcome == "unknown")
            assert unknown, f"a request aborted by a stop must have an unknown outcome; the client got {error!r}"
            self._assert_over(served.host)

    def test_a_stop_does_not_wait_for_those_who_want_nothing(self, tmp_path: Path) -> None:
        """Idle clients, incomplete requests and watches do not delay the shutdown."""
        with self.serving(tmp_path) as served, served.connect() as silent:
            idle = served.client()
            watcher = served.client()
            idle.put(b"idle", b"v")
            silent.sendall(b"\x00")
            if "watch" in self.claims:
                next(watcher.watch(0))
            self._stop(served.host, LONG_S, "a stop must not wait for clients that want nothing")
            self._assert_over(served.host)

    def test_it_can_be_started_again(self, tmp_path: Path) -> None:
        """A restarted transport can bind the same ports at once, even if clients were connected when it stopped."""
        with self.serving(tmp_path / "first") as served:
            served.client().put(b"k", b"v")
            settings = {name: getattr(served.host.settings, name) for name in served.host.settings.__struct_fields__}
            served.host.stop(LONG_S)
            with self.serving(tmp_path / "second", **settings) as again:
                again.client().put(b"k", b"v")

    def _stop(self, host: Host, deadline_s: float, asked: str) -> None:
        try:
            host.stop(deadline_s)
        except TimeoutError as error:
            raise AssertionError(f"{asked}: {error}") from error

    def _assert_over(self, host: Host) -> None:
        """Check that the transport has stopped completely."""
        assert not host.bound(), f"after a stop nothing must listen; still bound: {host.bound()}"
        assert not host.left(), f"after a stop nothing must be left running: {host.left()}"

    def test_it_opens_no_storage(self, tmp_path: Path) -> None:
        """The transport accesses data only through the `Store` protocol."""
        with self.hosting(tmp_path) as host:
            if isinstance(host, ProcessHost):
                host.environ["PYTHONPROFILEIMPORTTIME"] = "1"
            host.start()
            served = Served(self, host)
            served.client().put(b"k", b"v")
            served.client().get(b"k")
            served.hang_up()
            host.stop(LONG_S)
            if isinstance(host, InProcessHost):
                assert not host.misused, f"a transport must use nothing of its store but Store: {host.misused}"

            imported = [line.rpartition("|")[2].strip() for line in host.output().splitlines()]
            assert ENGINE not in imported, "a transport must not open a storage engine: it imported the node's"

    def test_what_it_calls_protected_is(self, served: Served) -> None:
        """With these settings, a listener that claims to be `protected` serves no client without a credential."""
        if served.listener.protected:
            self._assert_refused(served)

    @needs("credentials")
    def test_protection_keeps_strangers_out(self, tmp_path: Path) -> None:
        """With credentials configured, the listener is marked as protected, and serves only clients that have one."""
        tmp_path.joinpath("credentials").mkdir()
        protection = self.protect(tmp_path / "credentials")
        with self.serving(tmp_path / "transport", **protection) as served:
            assert served.listener.protected, "listeners(settings) must say that the listener is protected"
            served.client().put(b"k", b"v")
            served.call(served.store.reset)
            self._assert_refused(served)

    def _assert_refused(self, served: Served) -> None:
        """Check that unauthenticated requests never reach the store.

        A late worker may request the status once by itself, so the check is repeated; a status request caused by a
        client would recur in every round.
        """
        for _ in range(REFUSAL_ROUNDS_MAX):
            self._send_without_credential(served)
            asked = served.call(served.store.asked.copy)
            if {what for what, _options in asked} != {"status"}:
                break
            served.call(served.store.asked.clear)
        assert not asked, f"a refused request must not reach the store: {asked}"

    def _send_without_credential(self, served: Served) -> None:
        """Send each kind of request without a credential, and check that it fails with a known outcome."""
        requests = {operation.name: operation.run for operation in self.operations()}
        if "watch" in self.claims:
            requests["watch"] = lambda client: next(client.watch(0))

        for name, request in requests.items():
            refusal: Exception | None = None
            try:
                request(served.client(credential=False))
            except (RequestError, OSError) as error:
                refusal = error
            assert refusal, f"a protected listener must require a credential; {name} was served"
            assert not isinstance(refusal, OutcomeUnknown), f"{name}: the error must say that nothing was applied"


def _listening(address: Address) -> socket.socket:
    """Occupy the address, like another process."""
    if address.port != -1:
        return socket.create_server(address)
    other = socket.socket(socket.AF_UNIX)
    other.bind(address.host.removeprefix("unix:"))
    other.listen()
    return other
