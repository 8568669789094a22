"""`/openapi.json` describes the routes exactly as they behave."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import raftkv_transport_http_falcon
from raftkv_transport_http_falcon.api.messages.responses import JSON, MSGPACK
from raftkv_transport_http_falcon.api.route_decorators import ERRORS
from raftkv_transport_http_falcon.serving.routes import ROUTES

from raftkv_testing.deployment import Deployment

SOURCES = sorted(Path(str(raftkv_transport_http_falcon.__file__)).parent.rglob("*.py"))
CHECKS = (
    "no_internal_error,status_code_conformance,content_type_conformance,response_headers_conformance,"
    "response_schema_conformance,allow_header_conformance"
)
NEVER_SENT = {"connection_closing"}


OPERATIONS = [(route, method) for route in ROUTES for method in route.methods if method != "HEAD"]


def test_every_non_get_operation_is_marked_as_mutating() -> None:
    """The guards against other sites' pages depend on it."""
    assert all(route.methods[method].changes for route, method in OPERATIONS if method != "GET")


def test_each_listener_serves_a_valid_openapi_document(served: Any) -> None:
    """The description is OpenAPI 3.1, and every reference resolves."""
    for listener, endpoint in (("http", served), ("management", served.management)):
        answer = endpoint.get("/openapi.json")
        document = answer.json()
        assert (answer.headers["content-type"], document["openapi"]) == ("application/json", "3.1.0")
        assert set(document["paths"]) == {route.path for route in ROUTES if route.listener == listener}
        for reference in set(re.findall(rb'"\$ref":"#/components/(\w+)/([^"]+)"', answer.body)):
            kind, name = (part.decode() for part in reference)
            assert name in document["components"][kind]


@pytest.mark.parametrize(("route", "method"), OPERATIONS, ids=lambda it: getattr(it, "path", it))
def test_described_parameters_match_the_accepted_ones(shared: Any, route: Any, method: str) -> None:
    """A route that refuses a parameter lists the ones it knows, which are the described ones."""
    operation = route.methods[method]
    endpoint = shared if route.listener == "http" else shared.management
    path = re.sub(r"\{\w+\}", "a", route.path) + "?no_such_parameter=1"
    body = None if operation.body is None else b"{}"
    answer = endpoint.request(method, path, body, {"Content-Type": next(iter(operation.body or {""}))})
    described = {name.partition(".")[0] for name in operation.parameters if "-" not in name}
    if answer.status == 400 and b'"unknown_parameter"' in answer.body:
        assert set(answer.json()["detail"].partition("known: ")[2].split(", ")) - {"none"} == described
    else:
        assert not described or route.path in ("/get-val", "/join", "/remove"), answer


def test_every_error_code_is_in_the_openapi_description() -> None:
    """Each error code of the transport is described under its status."""
    described = {(cause.status, code) for cause in ERRORS for code in cause.codes.split()}
    for source in SOURCES:
        for status, code in re.findall(r'Problem\(\s*(\d{3}),\s*"(\w+)"', source.read_text()):
            assert code in NEVER_SENT or (int(status), code) in described, f"{source.name}: {status} {code}"


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_responses_to_random_requests_match_the_description(tmp_path: Path) -> None:
    """The requests cover valid and invalid input, each parameter's limits, and follow-ups to answers.

    Only the clients' listener is tested, because the other one connects to any address that it is given.
    """
    command = [
        *(sys.executable, "-m", "schemathesis.cli", "run", "--seed", "1", "--generation-database", "none"),
        *("--checks", CHECKS, "--continue-on-failure", "--max-examples", "20"),
        *("--request-timeout", "100", "--exclude-path", "/v1/watch"),  # a watch never ends
    ]
    environ = {**os.environ, "PYTHONPATH": str(Path(__file__).parent), "SCHEMATHESIS_HOOKS": "fuzz_hooks"}
    with Deployment(tmp_path, storage="memory", extra="[limits]\nrequest_timeout_s = 1.0").started() as node:
        found = subprocess.run(
            [*command, f"http://127.0.0.1:{node.port}/openapi.json"],
            cwd=tmp_path,
            env=environ,
            capture_output=True,
            text=True,
            check=False,
        )
    assert found.returncode == 0, found.stdout + found.stderr


GENERATOR = "openapi-python-client==0.29.1" if sys.version_info >= (3, 11) else "openapi-python-client==0.28.4"
"""It needs another typer than RaftKV does, so the test installs it into a folder of its own."""
PUT_AND_GET = """
import io, sys
from generated import Client
from generated.api.default import get_v1_kv_key, put_v1_kv_key
from generated.types import File

client = Client(sys.argv[1], raise_on_unexpected_status=True)
put_v1_kv_key.sync("app/a b", client=client, body=File(io.BytesIO(bytes(range(256)))))
assert get_v1_kv_key.sync("app/a b", client=client).payload.read() == bytes(range(256))
assert get_v1_kv_key.sync("missing", client=client).code == "key_not_found"
"""


def test_values_are_described_as_binary(shared: Any) -> None:
    """A put and a get have a concrete media type with a schema, which client generators need."""
    key = shared.get("/openapi.json").json()["paths"]["/v1/kv/{key}"]
    for body in (key["put"]["requestBody"], key["get"]["responses"]["200"]):
        assert body["content"]["application/octet-stream"] == {"schema": {"type": "string", "format": "binary"}}


@pytest.mark.long
def test_a_generated_client_puts_and_gets(served: Any, tmp_path: Path) -> None:
    """A client from openapi-python-client stores a binary value and reads it back."""
    url, tools = f"http://127.0.0.1:{served.port}", str(tmp_path / "tools")
    (tmp_path / "openapi.json").write_bytes(served.get("/openapi.json").body)
    # By default, the generator runs ruff's fixes on its output, and those require Python 3.11.
    config = {} if sys.version_info >= (3, 11) else {"post_hooks": []}
    (tmp_path / "config.json").write_text(json.dumps(config))
    options = ("--path=openapi.json", "--config=config.json", "--meta=none", "--output-path=generated")
    for arguments in (
        ("-m", "uv", "pip", "install", "--python", sys.executable, "--target", tools, GENERATOR),
        ("-m", "openapi_python_client", "generate", *options),
        ("-c", PUT_AND_GET, url),
    ):
        subprocess.run(
            [sys.executable, *arguments], cwd=tmp_path, env={**os.environ, "PYTHONPATH": tools}, check=True
        )
    assert served.get("/v1/kv/app/a%20b").body == bytes(range(256))


def test_schema_has_64_bit_numbers_and_typed_msgpack_bodies(shared: Any) -> None:
    """Each number has a 64-bit format, and msgpack has the schema of its JSON alternative."""
    for endpoint in (shared, shared.management):
        parts: list[dict[str, Any]] = []
        json.loads(endpoint.get("/openapi.json").body, object_hook=lambda part, to=parts: to.append(part) or part)
        numbers = {(part["type"], part.get("format")) for part in parts if part.get("type") in ("integer", "number")}
        assert numbers == {("integer", "int64"), ("number", "double")}
        assert {part[MSGPACK] == part[JSON] for part in parts if MSGPACK in part and JSON in part} == {True}


UNTYPED = {
    ("/v1/kv/{key}", "*/*"),
    ("/v1/export", "application/x-ndjson"),
    ("/v1/watch", "text/event-stream"),
    ("/metrics", "*/*"),
}
"""The paths and media types of the responses that are a stream, or that can have any media type."""


def test_every_media_type_of_every_response_has_a_schema(shared: Any) -> None:
    """TypeScript clients unite the media types of a response, so all encodings of a document have the same schema."""
    untyped = set()
    for endpoint in (shared, shared.management):
        document = endpoint.get("/openapi.json").json()
        responses = [*document["components"]["responses"].items()]
        for path, operations in document["paths"].items():
            responses += [
                (path, each) for operation in operations.values() for each in operation["responses"].values()
            ]

        for path, response in responses:
            content = response.get("content", {})
            untyped |= {(path, name) for name, media in content.items() if not media.get("schema")}
            if JSON in content:
                encodings = content.keys() - {"application/problem+json"}
                assert all(content[name] == content[JSON] for name in encodings), path
    assert untyped == UNTYPED
