"""One table of who gets in without a credential, for every listener that serves clients.

The Raft port has its own rule, which `tests/core/config/test_config_checks.py` and the engines' tests cover.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.generated.consensus_pb2_grpc import RaftNodeStub, StateMachineStub

from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_testing.deployment import DEADLINE_S, Deployment, wait_for
from raftkv_testing.namespaces import Network
from raftkv_testing.ports import free_ports
from tests.support.certificates import Authority
from tests.support.options import Options, section, set_options

OPEN, CLOSED, REFUSED = "everybody gets in", "a credential is needed", "the node does not start"
LOOPBACK, NETWORK, BESIDE_TOKEN = SITUATIONS = ("loopback", "network", "beside-token")
"""The listener is alone on loopback, alone on all addresses, or on loopback beside a transport with a token file."""

TABLE = {
    "nothing": (OPEN, REFUSED, REFUSED),
    "tls": (OPEN, REFUSED, REFUSED),
    "insecure": (OPEN, OPEN, OPEN),
    "insecure+tls": (OPEN, OPEN, OPEN),
    "token": (CLOSED, CLOSED, CLOSED),
    "token+tls": (CLOSED, CLOSED, CLOSED),
    "token+insecure": (CLOSED, CLOSED, CLOSED),
    "users": (CLOSED, CLOSED, CLOSED),
    "users+tls": (CLOSED, CLOSED, CLOSED),
    "certificate+tls": (CLOSED, CLOSED, CLOSED),
}
"""The outcome in each situation, by the listener's protections."""

PROTECTIONS: dict[str, Options] = {
    "nothing": {},
    "tls": {"tls_cert_file": "certificate.pem", "tls_key_file": "key.pem"},
    "insecure": {"insecure": True},
    "token": {"token_file": "tokens"},
    "users": {"access": "names"},
    "certificate": {"tls_client_ca_file": "authority.pem"},
}
MANAGEMENT_OPTIONS = {"insecure": "management_insecure", "token_file": "join_token_file"}
ADMIN_REQUESTS = {
    "http": ("PUT", "/v1/kv/a", b"1"),
    "management": ("GET", "/v1/names", None),
    "etcd": ("POST", "/v3/kv/put", b'{"key": "YQ=="}'),
}
SIDECAR_LISTENERS = ("node_bind", "sidecar_bind")


class Case(NamedTuple):
    listener: str
    protections: str
    situation: str
    outcome: str


def cases() -> Iterator[Case]:
    for protections, outcomes in TABLE.items():
        for situation, outcome in zip(SITUATIONS, outcomes, strict=True):
            # The sidecar's ports must be on loopback, and their only option is a token file.
            fits_sidecar = situation != NETWORK and protections in ("nothing", "token")
            for listener in (*ADMIN_REQUESTS, *(SIDECAR_LISTENERS if fits_sidecar else ())):
                yield Case(listener, protections, situation, outcome)


def as_parameter(case: Case, *marks: pytest.MarkDecorator) -> Any:
    needs_program = [pytest.mark.sidecar] if case.listener in SIDECAR_LISTENERS else []
    return pytest.param(case, id="-".join(case[:3]), marks=[*marks, *needs_program])


def configure(node: Deployment, case: Case) -> int:
    """Configure the case's listener, and return its port. Other listeners are set up so that they may start."""
    port, other_port = free_ports(2)
    bind = f"{'0.0.0.0' if case.situation == NETWORK else '127.0.0.1'}:{port}"
    other_bind = f"127.0.0.1:{other_port}"
    own = {key: value for name in case.protections.split("+") for key, value in PROTECTIONS[name].items()}
    neighbour = "http"
    if case.listener == "http":
        options = section("transport.http", **own, bind=bind, management_bind="", workers=1)
        neighbour = "etcd"
    elif case.listener == "management":
        own = {MANAGEMENT_OPTIONS.get(key, key): value for key, value in own.items()}
        options = section("transport.http", **own, management_bind=bind, insecure=True, workers=1)
        neighbour = "etcd"
    elif case.listener == "etcd":
        options = section("transport.etcd", **own, bind=bind, workers=1) | {"transport.use": ["etcd"]}
    else:
        binds = dict.fromkeys(SIDECAR_LISTENERS, other_bind) | {case.listener: bind}
        options = section("consensus.sidecar", **own, **binds, tcp=True) | {"consensus.use": "sidecar"}
        options |= section("transport.http", insecure=True, management_insecure=True, workers=1)

    if case.situation == BESIDE_TOKEN:
        options |= section(f"transport.{neighbour}", token_file="tokens", workers=1)
        if case.listener in ADMIN_REQUESTS:
            options["transport.use"] = ["http", "etcd"]
            options.setdefault("transport.etcd.bind", other_bind)
    set_options(node, options)
    return port


@pytest.fixture(scope="module")
def registry() -> Registry:
    return Registry.discover()


@pytest.mark.parametrize("case", [as_parameter(case) for case in cases()])
def test_configuration_is_refused_only_where_the_table_says(case: Case, registry: Registry, tmp_path: Path) -> None:
    """The error names the listener."""
    node = Deployment(tmp_path, storage="memory")
    configure(node, case)
    refusal = pytest.raises(ConfigError, match=f"listener '{case.listener}'")
    with refusal if case.outcome == REFUSED else nullcontext():
        load_config(node.config, environ={}, registry=registry)


def send_admin_request(node: Deployment, port: int, case: Case, *, shows_certificate: bool) -> int:
    """Send a request without a token, and return its status; 0 if there is no response."""
    with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.sock = node.open_socket()
        connection.sock.settimeout(DEADLINE_S)
        connection.sock.connect(("127.0.0.1", port))
        if "tls" in case.protections:
            context = ssl.create_default_context(cafile=node.folder / "authority.pem")
            if shows_certificate:
                context.load_cert_chain(node.folder / "certificate.pem", node.folder / "key.pem")
            connection.sock = context.wrap_socket(connection.sock, server_hostname="127.0.0.1")
        connection.request(*ADMIN_REQUESTS[case.listener])
        with connection.getresponse() as response:
            return response.status
    return 0


def admits_anonymous_http(node: Deployment, port: int, case: Case) -> bool:
    wait_for(lambda: 0 < send_admin_request(node, port, case, shows_certificate=True) < 500, "a response")
    status = send_admin_request(node, port, case, shows_certificate=False)
    # Without a token, etcd's gateway responds with 400. A failed TLS handshake has no status.
    assert status in (200, 204, 400, 401) or (status == 0 and "certificate" in case.protections)
    return status in (200, 204)


def admits_anonymous_grpc(node: Deployment, port: int, case: Case) -> bool:
    node.wait_ready()
    with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        write = StateMachineStub(channel).Apply if case.listener == "node_bind" else RaftNodeStub(channel).Propose
        try:
            return bool(write(pb.Command(op="SET", key="a"), timeout=DEADLINE_S, wait_for_ready=True).success)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAUTHENTICATED:
                raise
            return False


@pytest.mark.long
@pytest.mark.parametrize(
    "case",
    [
        as_parameter(case, *([pytest.mark.needs("root", "namespaces")] if case.situation == NETWORK else []))
        for case in cases()
        if case.outcome != REFUSED
    ],
)
def test_caller_without_a_credential_gets_in_only_where_the_table_says(case: Case, tmp_path: Path) -> None:
    """A node on all addresses runs in a network namespace of its own."""
    Authority().issue(tmp_path)
    (tmp_path / "tokens").write_text("secret")
    with ExitStack() as stack:
        netns = stack.enter_context(Network(["host"])).hosts["host"].netns if case.situation == NETWORK else None
        node = Deployment(tmp_path, storage="memory", netns=netns)
        port = configure(node, case)
        stack.callback(node.clean_up)
        node.start(wait=False)
        admits_anonymous = admits_anonymous_grpc if case.listener in SIDECAR_LISTENERS else admits_anonymous_http
        assert admits_anonymous(node, port, case) == (case.outcome == OPEN)
