"""No secret and no value reaches any output of a node, at the most verbose settings."""

from __future__ import annotations

import json
import ssl
from base64 import b64encode
from contextlib import ExitStack, closing, suppress
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from raftkv_backup.cli_operations import make_key

from plugins.auth_jwt.tests import issuer as jwts
from plugins.backup.tests.mock_bucket import ADDRESS, Bucket
from plugins.backup.tests.rig import write_credentials
from plugins.transport_etcd.tests.clients import Failed, Grpc
from raftkv_core.addresses import Address
from raftkv_testing.deployment import DEADLINE_S, wait_for
from raftkv_testing.ports import free_ports
from tests.support.certificates import Authority
from tests.support.cluster import ClusterNode, form_cluster
from tests.support.commands import raftkv
from tests.support.options import both_transports, section

pytestmark = pytest.mark.long

MARKER = "sesame"
"""Each secret that the test can choose has this text."""
ADMIN, WRONG, PASSWORD, VALUE = (f"{MARKER}-{each}-{'x' * 16}" for each in ("admin", "wrong", "password", "value"))
HOOKS = f"""
raw_env = ["SENTRY_DSN={MARKER}-dsn"]
def when_ready(server): server.log.debug("a line of a hook")
"""
PLUGIN = """
import logging
from raftkv_core import MiddlewarePlugin, hookimpl

class Chatty:
    def __init__(self, settings): ...
    async def process_request(self, req, resp): logging.getLogger("hpack").debug("a line of a plugin")

@hookimpl
def raftkv_register_middleware(register):
    register(MiddlewarePlugin("chatty", "chatty:Chatty"))
"""


def verbose_options(folder: Path, engine: str, issuer: jwts.Issuer, bucket: Bucket) -> dict[str, object]:
    """Write the files with the secrets, and return the options of a node that uses them and logs all it can."""
    files = {
        "tokens": ADMIN,
        "secret": f"{MARKER}-cluster-{'x' * 16}",
        "issuer-token": f"{MARKER}-issuer",
        "gunicorn.conf.py": HOOKS,
        "chatty.py": PLUGIN,
    }
    for name, text in files.items():
        (folder / name).write_text(f"{text}\n")
    tls = Authority().issue(folder, ["127.0.0.1", "localhost"])
    credentials = dict.fromkeys(("AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"), f"{MARKER}-bucket")
    return {
        **section("logging", level="debug", slow_request_s=1e-9),
        **section("security", audit_file="audit.log", audit_prefixes=[""]),
        **section(f"consensus.{engine}", **tls),
        "consensus.sidecar.log_level": "debug",
        "cluster.secret_file": "secret",
        "plugins.files": ["chatty.py"],
        "middleware.use": ["opentelemetry", "chatty"],
        **both_transports(token_file="tokens", tls_cert_file="certificate.pem", tls_key_file="key.pem"),
        **section("transport.http", access_log=True, gunicorn_config_file="gunicorn.conf.py"),
        "sign_in.use": ["jwt"],
        **section("sign_in.jwt", **jwts.table(jwks_url=issuer.url, jwks_token_file="issuer-token")),
        "service.use": ["backup"],
        **section("service.backup", target=ADDRESS, recipients=[make_key()[1]], interval_s=0.1),
        "service.backup.credentials_file": write_credentials(folder, bucket.server_port, **credentials),
    }


def request(node: ClusterNode, port: int, token: str, method: str, path: str, body: str = "") -> int:
    """Send a request over TLS, and return its status; 0 if there is no response."""
    trust = ssl.create_default_context(cafile=node.folder / "authority.pem")
    with suppress(OSError), closing(HTTPSConnection("127.0.0.1", port, context=trust, timeout=DEADLINE_S)) as http:
        headers = {"Authorization": f"Bearer {token}", "Cookie": f"id={MARKER}", "Content-Type": "application/json"}
        http.request(method, path, body, headers)
        return http.getresponse().status
    return 0


def call(node: ClusterNode, token: str, method: str, **fields: object) -> object:
    trust = ssl.create_default_context(cafile=node.folder / "authority.pem")
    trust.set_alpn_protocols(["h2"])
    with closing(Grpc(Address.parse(node.etcd_address), token=token, tls=trust)) as client:
        return client(method, **fields)


def log_in(node: ClusterNode) -> str:
    """Add a user with a password who may write below app/, and return the token of a login."""
    permission = {"permType": "READWRITE", "key": b"app/", "range_end": b"app0"}
    call(node, ADMIN, "Auth/UserAdd", name="deploy", password=PASSWORD)
    call(node, ADMIN, "Auth/RoleAdd", name="writer")
    call(node, ADMIN, "Auth/RoleGrantPermission", name="writer", perm=permission)
    call(node, ADMIN, "Auth/UserGrantRole", user="deploy", role="writer")
    with pytest.raises(Failed):
        call(node, "", "Auth/Authenticate", name="deploy", password=WRONG)
    return call(node, "", "Auth/Authenticate", name="deploy", password=PASSWORD).token


def write(node: ClusterNode, token: str, key: str) -> list[bool]:
    """Put the value over HTTP, etcd's gateway and gRPC, and return which of them succeeded."""
    document = json.dumps({"key": b64encode(key.encode()).decode(), "value": b64encode(VALUE.encode()).decode()})
    succeeded = [
        request(node, node.port, token, "PUT", f"/v1/kv/{key}", VALUE) == 204,
        request(node, node.etcd_port, token, "POST", "/v3/kv/put", document) == 200,
    ]
    try:
        call(node, token, "KV/Put", key=key.encode(), value=VALUE.encode())
    except Failed:
        return [*succeeded, False]
    return [*succeeded, True]


def send_requests(node: ClusterNode) -> list[str]:
    """Send requests that succeed and fail, with each kind of credential. Returns the tokens without the marker."""
    for port in (node.port, node.etcd_port):
        wait_for(lambda port=port: request(node, port, ADMIN, "GET", "/readyz") == 200, "readiness")
    wait_for(lambda: all(write(node, ADMIN, "app/a")), "the admin's writes")
    login, jwt = log_in(node), jwts.token().decode()
    expired, forged = jwts.token(exp=1).decode(), jwts.token(signer="other").decode()

    for token in (login, jwt):
        wait_for(lambda token=token: all(write(node, token, "app/a")), "a user's writes")
        assert not any(write(node, token, "forbidden"))
    for token in (WRONG, expired, forged):
        assert not any(write(node, token, "app/a"))

    assert request(node, node.port, ADMIN, "GET", "/v1/kv/app/a") == 200
    assert request(node, node.port, ADMIN, "GET", f"/v1/kv?limit={MARKER}&token={MARKER}") == 400
    assert request(node, node.port, ADMIN, "POST", "/v1/txn", f'{{"then": "{VALUE}"') == 400
    assert request(node, node.etcd_port, ADMIN, "POST", "/v3/kv/put", f'{{"value": "{VALUE}!"}}') == 400
    assert request(node, node.port, f"{MARKER}\0", "GET", "/v1/kv/app/a") == 400
    return [login, *(each.rpartition(".")[2] for each in (jwt, expired, forged))]


@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_verbose_node_logs_no_secret_and_no_value(tmp_path: Path, engine: str) -> None:
    """The log, the spans and the audit log have none, while the debug lines of plugins and hooks are there."""
    environ = {"OTEL_TRACES_EXPORTER": "console"}
    node = ClusterNode(tmp_path, consensus=engine, etcd=True, environ=environ)
    (tmp_path / "bucket").mkdir()
    with ExitStack() as stack:
        issuer = stack.enter_context(jwts.Issuer())
        bucket = stack.enter_context(Bucket(tmp_path / "bucket").serving())
        stack.callback(node.clean_up)
        form_cluster(node, options=verbose_options(tmp_path, engine, issuer, bucket))
        node.start(wait=False)

        tokens = send_requests(node)
        wait_for(lambda: any("/full/" in name for name in bucket.names()), "a backup")
        bucket.change = lambda *_arguments: (403, b"<Error><Code>AccessDenied</Code></Error>")
        assert all(write(node, ADMIN, "app/a"))
        node.wait_for_output("cannot write to")
        assert node.stop() == 0

    output = node.output() + (tmp_path / "audit.log").read_text()
    for expected in ("a line of a hook", "a line of a plugin", "raftkv.access", "slow", '"trace_id"', '"app/a"'):
        assert expected in output
    private_key = (tmp_path / "key.pem").read_text().splitlines()[1:-1]
    encoded = [b64encode(VALUE.encode()).decode(), MARKER.encode().hex()]
    secrets = [MARKER, *tokens, *private_key, *encoded]
    assert [line for line in output.splitlines() if any(secret in line for secret in secrets)] == []


def test_failed_requests_show_no_credential_from_the_query_of_a_url(tmp_path: Path) -> None:
    """The log, the status and `doctor` report an issuer and a collector that are down, with their queries masked."""
    (closed_port,) = free_ports(1)
    keys_url, spans_url = (f"http://127.0.0.1:{closed_port}/{path}" for path in ("keys", "spans"))
    environ = {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": f"{spans_url}?key={MARKER}", "OTEL_BSP_SCHEDULE_DELAY": "10"}
    node = ClusterNode(tmp_path, consensus="pysyncobj", environ=environ)
    (tmp_path / "tokens").write_text(ADMIN)
    options = {
        "middleware.use": ["opentelemetry"],
        "transport.http.token_file": "tokens",
        "sign_in.use": ["jwt"],
        **section("sign_in.jwt", **jwts.table(jwks_url=f"{keys_url}?key={MARKER}")),
    }
    form_cluster(node, options=options)

    def read_status() -> str:
        return node.request("GET", "/v1/status", headers={"Authorization": f"Bearer {ADMIN}"}).body.decode()

    with node.started():
        wait_for(lambda: keys_url in read_status(), "the finding")
        node.wait_for_output("/spans?")
        status = read_status()
        doctor = raftkv("doctor", "--url", f"127.0.0.1:{node.port}", "--token-file", tmp_path / "tokens")

    for output in (node.output(), status, doctor.stdout + doctor.stderr):
        assert f"{keys_url}?********" in output
        assert MARKER not in output
