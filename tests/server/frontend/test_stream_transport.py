"""The core's services for a transport, as its clients and operators see them."""

from __future__ import annotations

import socket
import ssl
import struct
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import psutil
import pytest

from raftkv_core._util.schema import convert_table
from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError, NoSpace, OutcomeUnknown, Refused, StorageError
from raftkv_core.values import Outcome, Status
from raftkv_server.frontend import raise_for_status, to_request_error
from raftkv_server.frontend.tcp_state import ESTABLISHED
from raftkv_testing.deployment import wait_for
from raftkv_testing.registry import registry_of
from raftkv_testing.transport import Served
from raftkv_testing.transport.runner import ProcessHost
from tests.testing.reference_contract import ReferenceContract
from tests.testing.reference_transport import PROCESS, ReferenceSettings, frame


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    """The reference transport, served by two workers."""
    contract = type("InWorkers", (ReferenceContract,), {"plugin": PROCESS})()
    with contract.serving(tmp_path_factory.mktemp("transport")) as served:
        yield served


def test_fully_sent_request_is_executed_even_if_the_client_resets_the_connection(served: Served) -> None:
    """asyncio's own reader drops its buffered data when a connection breaks."""
    for number in range(200):
        with served.connect() as connection:
            connection.sendall(frame({"op": "put", "token": "", "key": b"reset %d" % number, "value": b"v"}))
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    wait_for(lambda: len(served.store.commands) == 200, "all of them")


def test_watch_detects_a_client_that_has_already_disconnected(served: Served) -> None:
    """With a quiet range, no write would ever reveal that the client has left, and its slot would stay taken."""
    requests = {"op": "put", "key": b"k", "value": b"v"}, {"op": "watch", "after": 1 << 40}
    for _ in range(10):
        with served.connect() as connection:
            connection.sendall(b"".join([frame({"token": "", **request}) for request in requests]))
    figures = served.store.metrics
    wait_for(lambda: figures.get("reference", {}).get("requests_total", 0) >= 20, "the requests")
    wait_for(lambda: figures["reference"]["connections"] == 0, "the end of all connections")


def test_killed_worker_is_replaced_and_its_metrics_are_kept(served: Served) -> None:
    """The node gets the totals of both workers, and the number of open connections."""
    client = served.client()
    for _ in range(50):
        client.put(b"k", b"v")
    client.close()

    def figure(name: str) -> float:
        return served.store.metrics.get("reference", {}).get(name, 0)

    wait_for(lambda: figure("requests_total") >= 50 and figure("connections") == 0, "the figures")
    before = figure("requests_total")
    assert isinstance(served.host, ProcessHost)
    assert served.host._process is not None
    first = psutil.Process(served.host._process.pid)
    workers = first.children()
    assert len(workers) == 2
    for worker in workers:
        worker.kill()
    wait_for(lambda: len(first.children()) == 2 and not set(first.children()) & set(workers), "their successors")
    served.assert_goes_on("the end of its workers")
    wait_for(lambda: figure("requests_total") > before, "figures that go on")


def test_certificate_makes_the_listener_tls_only(tmp_path: Path) -> None:
    """The transport needs no code of its own for this."""
    certificate = str(Path(__file__).parents[3] / "plugins/transport_http_falcon/tests/certificate.pem")
    with ReferenceContract().serving(tmp_path, tls_cert_file=certificate, tls_key_file=certificate) as served:
        trusting = ssl.create_default_context(cafile=certificate)
        with trusting.wrap_socket(served.connect(), server_hostname="localhost") as connection:
            connection.sendall(frame({"op": "put", "token": "", "key": b"k", "value": b"v"}))
            assert connection.recv(1_024)
        with pytest.raises(ConnectionError):
            served.client().put(b"k", b"w")
        assert served.call(lambda: served.store.value(b"k")) == b"v"


def test_tls_connection_over_the_connection_limit_is_closed(tmp_path: Path) -> None:
    """A refused connection counts towards no limit, and TLS would wait for the client to close its side too."""
    certificate = str(Path(__file__).parents[3] / "plugins/transport_http_falcon/tests/certificate.pem")
    settings = {"tls_cert_file": certificate, "tls_key_file": certificate}
    trusting = ssl.create_default_context(cafile=certificate)
    with (
        ReferenceContract().serving(tmp_path, connections_max=1, **settings) as served,
        trusting.wrap_socket(served.connect(), server_hostname="localhost") as first,
    ):
        first.sendall(frame({"op": "put", "token": "", "key": b"k", "value": b"v"}))
        assert first.recv(1_024)
        with trusting.wrap_socket(served.connect(), server_hostname="localhost") as refused:
            assert b"too many clients" in refused.recv(1_024)
            state = partial(refused.getsockopt, socket.IPPROTO_TCP, socket.TCP_INFO, 1)
            wait_for(lambda: state()[0] != ESTABLISHED, "the end of the connection")


def test_transport_settings_are_not_passed_on_the_command_line() -> None:
    """`ps` would show the settings to every user."""
    command = " ".join(PROCESS.command(ReferenceSettings(bind="127.0.0.1:7007", token_file="/etc/secret")))
    assert "7007" not in command
    assert "secret" not in command


@pytest.mark.parametrize(
    ("table", "remedy"),
    [
        ({"bind": ""}, "bind: expected host:port"),
        ({"bind": "unix:/run/lines"}, "bind: expected host:port, not 'unix:/run/lines'"),
        ({"tls_key_file": "key"}, "set both or none"),
        ({"tls_client_ca_file": "ca"}, "needs tls_cert_file"),
        ({"wrkers": 3}, "Did you mean 'workers'"),
    ],
)
def test_wrong_settings_are_refused(table: dict[str, object], remedy: str) -> None:
    """The configuration check refuses them, before anything starts."""
    with pytest.raises(ConfigError, match=remedy):
        convert_table(ReferenceSettings, table, "transport.reference")


def test_unprotected_public_listener_error_names_the_options(tmp_path: Path) -> None:
    """The error names options that this transport has."""
    file = tmp_path / "raftkv.toml"
    file.write_text("transport.use = ['reference']\ntransport.reference.bind = '0.0.0.0:7000'")
    with pytest.raises(ConfigError, match=r"`token_file = .*` to \[transport.reference\], or add `insecure = true`"):
        load_config(file, environ={}, options={}, registry=registry_of(PROCESS))


def test_unusable_certificates_are_refused(tmp_path: Path) -> None:
    """The error names the options."""
    with pytest.raises(ConfigError, match=r"tls_cert_file cannot be read: .* expected a PEM file"):
        ReferenceSettings(tls_cert_file=str(tmp_path / "none"), tls_key_file=str(tmp_path / "none")).check_files()


def test_to_request_error_returns_a_standard_error_class_with_a_one_line_message() -> None:
    """A subclass maps to its kind, and keeps its code and text."""

    class Full(NoSpace):
        code = "full"

    error = to_request_error(Full("no\r\nroom"))
    assert (type(error), error.code, str(error)) == (NoSpace, "full", "no room")
    assert to_request_error(StorageError("x")).outcome == "not_applied"
    assert type(to_request_error(ZeroDivisionError("x"))) is OutcomeUnknown


def test_raise_for_status_raises_with_the_status_as_error_code() -> None:
    """The status becomes the error's code. A possible late copy of an applied command has an unknown outcome."""
    done = Outcome(Status.OK, 7)
    assert raise_for_status(done) is done
    with pytest.raises(Refused, match="the reason") as refused:
        raise_for_status(Outcome(Status.LEASE_NOT_FOUND, 7, "the reason"))
    assert refused.value.code == "lease_not_found"
    with pytest.raises(OutcomeUnknown):
        raise_for_status(Outcome(Status.TURN_PASSED, 7, "late"))
