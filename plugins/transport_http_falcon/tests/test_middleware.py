"""Falcon middleware around the API."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import MethodType
from typing import Any

import falcon
import falcon.testing
import pytest
from raftkv_transport_http_falcon.hookspecs import HttpRoute

from plugins.transport_http_falcon.tests.conftest import Endpoint
from raftkv_client import Client
from raftkv_core import commands
from raftkv_core.values import raise_for_status
from raftkv_testing.deployment import Deployment
from raftkv_testing.http_app import HttpApp
from raftkv_testing.waiting import wait_for
from tools.docs.check import ROOT

LARGE = bytes(900_000)


class Recorder:
    def __init__(self, name: str = "a", calls: list[str] | None = None) -> None:
        self.name, self.calls = name, [] if calls is None else calls

    async def process_startup(self, scope: Any, event: Any) -> None:
        self.calls.append(f"{self.name} startup")

    async def process_shutdown(self, scope: Any, event: Any) -> None:
        self.calls.append(f"{self.name} shutdown")

    async def process_request(self, req: Any, resp: Any) -> None:
        resp.set_header("X-Seen", "yes")
        self.calls.append(f"{self.name} request")

    async def process_resource(self, req: Any, resp: Any, resource: Any, params: Any) -> None:
        self.calls.append(f"{self.name} {req.uri_template} {params}")

    async def process_response(self, req: Any, resp: Any, resource: Any, succeeded: bool) -> None:
        self.calls.append(f"{self.name} {resp.status_code} {succeeded}")


class Obedient:
    """Rewrites, responds, writes or fails as the request's headers say."""

    async def process_request(self, req: Any, resp: Any) -> None:
        req.method = req.get_header("X-Method") or req.method
        req.path = req.get_header("X-Path") or req.path.removeprefix("/api")
        if req.get_header("X-Cached"):
            resp.text, resp.complete = "cached", True
        if req.get_header("X-Fail") == "before":
            raise falcon.HTTPBadGateway

    async def process_response(self, req: Any, resp: Any, resource: Any, succeeded: bool) -> None:
        if req.get_header("X-Write"):
            await req.store.propose(commands.add(b"count", 1))
        if req.get_header("X-Fail") == "after":
            raise falcon.HTTPBadGateway


def test_hooks_run_in_falcons_order(serve: Any) -> None:
    """The first component is the outermost, and the management listener has none."""
    calls: list[str] = []
    served = serve(Recorder("a", calls), Recorder("b", calls))
    assert served.request("PUT", "/v1/kv/%FF", b"1").status == 204
    assert served.management.get("/health").status == 200
    served.close()
    route = r"/v1/kv/{key} {'key': b'\xff'}"
    assert calls == [
        *("a startup", "b startup", "a request", "b request", f"a {route}", f"b {route}"),
        *("b 204 True", "a 204 True", "b shutdown", "a shutdown"),
    ]


def test_middleware_sees_refusals_and_unknown_routes(serve: Any) -> None:
    """Its headers stay on the error, also if a large body is refused before it arrives."""
    served = serve(recorder := Recorder(), access="names")
    user = served.add_name("reader", read=["a"])
    for status, request in (
        (401, ("GET", "/v1/kv/a")),
        (401, ("PUT", "/v1/kv/a", LARGE)),
        (403, ("PUT", "/v1/kv/a", b"1", user)),
        (404, ("GET", "/v1/nothing", None, user)),
        (405, ("PATCH", "/v1/kv/a", b"", user)),
    ):
        answer = served.request(*request)
        assert (answer.status, answer.headers["x-seen"], recorder.calls[-1]) == (status, "yes", f"a {status} False")


def test_refused_request_gets_no_100_continue(serve: Any) -> None:
    """With `Expect`, the refusal passes middleware and replaces `100 Continue`."""
    with serve(Recorder(), access="names").connect() as connection, connection.makefile("rb") as lines:
        connection.sendall(b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n")
        assert lines.readline().startswith(b"HTTP/1.1 401")
        assert b"x-seen: yes\r\n" in lines


def test_authorization_uses_the_rewritten_method_and_path(serve: Any) -> None:
    """A rewrite gains no permission, and cannot turn a cross-origin read into a write."""
    served = serve(Obedient(), access="names")
    reader, writer = served.add_name("reader", read=["a"]), served.add_name("writer", write=["*"])
    assert served.request("PUT", "/api/v1/kv/a", LARGE, writer).status == 204
    assert served.get("/livez", X_Path="/v1/kv/a").status == 401
    assert served.get("/v1/kv/a", X_Path="/v1/kv/b", **reader).status == 403
    assert served.get("/v1/kv/a", X_Path="/metrics", **reader).status == 403
    assert served.request("POST", "/v1/kv/a", b"", {"X-Method": "DELETE", **reader}).status == 403
    served.get("/v1/kv/a", X_Method="DELETE", Origin="http://other", **writer).assert_problem(403, "cross_origin")
    assert served.get("/api/v1/kv/a", **reader).body == LARGE


def test_a_rewrite_cannot_turn_a_read_into_a_write(serve: Any) -> None:
    """It would bypass the connection's refusal of abandoned writes. A POST's method may be overridden."""
    served = serve(Obedient())
    for method in ("GET", "OPTIONS"):
        served.request(method, "/v1/kv/a", b"1", {"X-Method": "PUT"}).assert_problem(400, "rewritten_read")
    assert served.store.commands == []
    assert served.request("POST", "/v1/kv/a", b"1", {"X-Method": "PUT"}).status == 204


def test_a_rewrite_never_changes_a_key_or_loses_a_body(serve: Any) -> None:
    """A rewrite that would do so is refused, and an import works under another path."""
    served = serve(Obedient())
    served.request("PUT", "/api/v1/kv/%FF", b"1").assert_problem(400, "bad_target")
    as_put = {"X-Method": "PUT", "X-Path": "/v1/kv/a"}
    served.request("POST", "/v1/import", b"1", as_put).assert_problem(400, "bad_target")
    assert served.store.commands == []
    line = b'{"key": "a%", "value": "1"}\n'
    assert served.request("POST", "/api/v1/import", line, {"Content-Type": "application/x-ndjson"}).status == 200
    assert served.get("/api/v1/kv/a%25").body == b"1"


def test_host_header_is_validated_before_a_middleware_response(serve: Any) -> None:
    """A cache in middleware does not open the store to DNS rebinding."""
    served = serve(Obedient())
    assert served.get("/v1/kv/a", X_Cached="1").body == b"cached"
    refused = served.raw(b"GET /v1/kv/a HTTP/1.1\r\nHost: other.example\r\nX-Cached: 1\r\n\r\n")
    assert refused.startswith(b"HTTP/1.1 421")
    assert b"cached" not in refused


class Cache:
    """Responds with a secret from one of its hooks, whoever the caller is."""

    def __init__(self, hook: str) -> None:
        self.hook = hook

    def respond(self, hook: str, req: Any, resp: Any) -> None:
        if hook == self.hook:
            resp.status, resp.text, resp.etag, resp.complete = 200, "secret", "secret", True
            resp.context.raftkv_authorized = req.path == "/public"

    async def process_request(self, req: Any, resp: Any) -> None:
        self.respond("request", req, resp)

    async def process_resource(self, req: Any, resp: Any, resource: Any, params: Any) -> None:
        self.respond("resource", req, resp)

    async def process_response(self, req: Any, resp: Any, resource: Any, succeeded: bool) -> None:
        self.respond("response", req, resp)


@pytest.mark.parametrize("hook", ["request", "resource", "response"])
def test_response_from_caching_middleware_is_sent_only_to_authorized_callers(serve: Any, hook: str) -> None:
    """Whichever hook supplies it, only a caller with the permission gets its body and headers."""
    served = serve(Cache(hook), access="names")
    reader, auditor = served.add_name("reader", read=["a"]), served.add_name("auditor", read=["*"])
    for status, method, path, user in (
        (401, "GET", "/v1/kv/a", {}),
        (401, "GET", "/api/v1/kv/a", {}),
        (403, "GET", "/v1/kv/b", reader),
        (403, "GET", "/v1/kv?prefix=b", reader),
        (403, "GET", "/metrics", auditor),
        (403, "DELETE", "/v1/kv/a", reader),
        (200, "GET", "/v1/kv/%61", reader),
        (200, "GET", "/v1/kv?prefix=b", auditor),
        (200, "GET", "/livez", {}),
    ):
        answer = served.request(method, path, None, user)
        assert (answer.status, "secret" in str(answer)) == (status, status == 200), (method, path)
    preflight = served.request("OPTIONS", "/v1/kv/a", None, {"Access-Control-Request-Method": "GET"})
    assert (preflight.body, "secret" in str(preflight)) == (b"", False)


def test_middleware_response_needs_no_token_if_it_sets_raftkv_authorized(serve: Any) -> None:
    """With `raftkv_authorized`, it needs no token. Otherwise, outer middleware sees the refusal."""
    served = serve(recorder := Recorder(), Cache("request"), access="names")
    assert served.get("/public").body == b"secret"
    assert (served.get("/private").status, recorder.calls[-1]) == (401, "a 401 False")


def test_middleware_path_rewrite_works_when_it_sets_both_req_path_and_the_asgi_scope(serve: Any) -> None:
    """The request is routed by the final path."""

    class Tenant:
        async def process_request(self, req: Any, resp: Any) -> None:
            req.path = req.scope["path"] = req.path.replace("/kv/", "/kv/tenant/")

    served = serve(Tenant())
    served.request("PUT", "/v1/kv/a", b"1")
    assert b'"tenant/a"' in served.get("/v1/kv").body


@pytest.mark.parametrize("line_break", ["%0D", "%0A"])
def test_line_break_in_a_middleware_header_cannot_inject_a_header(serve: Any, line_break: str) -> None:
    """The request fails with 500."""

    class Echo:
        async def process_request(self, req: Any, resp: Any) -> None:
            resp.set_header("X-Echo", req.path)

    answer = serve(Echo()).get(f"/v1/kv/a{line_break}x-forged:1")
    assert (answer.status, "x-forged" in answer.headers) == (500, False)


def test_cors_middleware_allows_only_reads(serve: Any) -> None:
    """Falcon's CORSMiddleware works on a listener with tokens, whose preflights carry none."""
    origin = {"Origin": "https://app.example"}
    served = serve(falcon.CORSMiddleware(allow_origins=origin["Origin"]), access="names")
    admin = served.add_name("root", admin=True)
    preflight = served.request("OPTIONS", "/v1/kv", None, {**origin, "Access-Control-Request-Method": "GET"})
    assert (preflight.status, preflight.headers["access-control-allow-methods"]) == (200, "GET, HEAD")
    read = served.get("/v1/kv", **origin, **admin)
    assert (read.status, read.headers["access-control-allow-origin"]) == (200, origin["Origin"])
    assert served.get("/v1/kv", **origin).status == 401
    served.request("PUT", "/v1/kv/a", b"1", origin | admin).assert_problem(403, "cross_origin")


def test_watches_and_exports_stream_through_middleware(serve: Any) -> None:
    """An event arrives while the watch is open, and an export is sent in chunks."""
    served = serve(Recorder())
    with served.connect() as connection, connection.makefile("rb") as lines:
        connection.sendall(b"GET /v1/watch?prefix=a HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        assert b"x-seen: yes\r\n" in lines
        served.request("PUT", "/v1/kv/a", b"streamed")
        assert any(b"streamed" in line for line in lines)
    export = served.get("/v1/export")
    assert export.headers["transfer-encoding"] == "chunked"
    assert b"streamed" in export.body


def test_process_response_hook_sees_status_499_when_the_client_disconnects(serve: Any) -> None:
    """When a waiting client disconnects, middleware sees status 499."""
    served = serve(recorder := Recorder())
    assert served.request("POST", "/v1/locks/a?ttl_s=600", b"").status == 200
    with served.connect() as connection:
        connection.sendall(b"POST /v1/locks/a?wait_s=60 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        wait_for(lambda: recorder.calls.count("a request") == 2, "the second request")
    wait_for(lambda: recorder.calls[-1] == "a 499 False", "process_response")


class Orders:
    def __init__(self, store: Any) -> None:
        self.store = store

    async def on_post(self, req: Any, resp: Any, how: bytes) -> None:
        if how == b"refused":
            raise_for_status(await req.store.propose(commands.put(b"a", b"", lease=7)))
        if how != b"nothing":
            await (self.store if how == b"own" else req.store).propose(commands.add(b"orders", 1))
        raise falcon.HTTPBadGateway


@pytest.mark.parametrize(
    ("method", "path", "headers", "status", "outcome"),
    [
        ("POST", "/orders/own", {}, 502, "unknown"),
        ("POST", "/orders/callers", {}, 502, "unknown"),
        ("POST", "/orders/nothing", {}, 502, "not_applied"),
        ("POST", "/orders/refused", {}, 404, "not_applied"),
        ("PUT", "/v1/kv/a", {"X-Fail": "before"}, 502, "not_applied"),
        ("PUT", "/v1/kv/a", {"X-Fail": "after"}, 502, "unknown"),
        ("PUT", "/v1/kv/a", {"If-Match": '"7"'}, 412, "not_applied"),
        ("GET", "/v1/kv", {"X-Fail": "after"}, 502, "not_applied"),
        ("GET", "/v1/kv", {"X-Fail": "after", "X-Write": "1"}, 502, "unknown"),
    ],
)
def test_failure_after_a_write_reports_an_unknown_outcome(
    method: str, path: str, headers: Any, status: int, outcome: str
) -> None:
    """A failed route or middleware reports `not_applied` only if the request wrote nothing."""
    app = HttpApp(routes=[HttpRoute("/orders/{how}", f"{__name__}:Orders")], middleware=[Obedient()])

    async def request() -> Any:
        async with falcon.testing.ASGIConductor(app) as conductor:
            return await conductor.simulate_request(method, path, headers=headers)

    result = asyncio.run(request())
    assert (result.status_code, result.json["outcome"]) == (status, outcome)


class Refuser:
    """Sets headers and raises an error in one of its hooks."""

    def __init__(self, hook: str, error: Exception, headers: dict[str, str] | None = None) -> None:
        async def refuse(_self: Refuser, req: Any, resp: Any, *_rest: Any) -> None:
            resp.set_headers(headers or {})
            if req.get_header("X-Write"):
                await req.store.propose(commands.add(b"count", 1))
            raise error

        setattr(self, f"process_{hook}", MethodType(refuse, self))


@pytest.mark.parametrize(
    ("error", "headers", "name", "value"),
    [
        (falcon.HTTPTooManyRequests(retry_after=60), {"Retry-After": "5"}, "retry-after", "60"),
        (falcon.HTTPServiceUnavailable(), {"Retry-After": "5"}, "retry-after", "5"),
        (falcon.HTTPServiceUnavailable(), {}, "retry-after", "1"),
        (falcon.HTTPUnauthorized(challenges=["Basic", "Digest"]), {}, "www-authenticate", "Basic, Digest"),
        (falcon.HTTPUnauthorized(), {"WWW-Authenticate": "Basic"}, "www-authenticate", "Basic"),
        (falcon.HTTPUnauthorized(), {}, "www-authenticate", "Bearer"),
    ],
)
def test_headers_of_a_raised_error_override_response_and_default_headers(
    serve: Any, error: Exception, headers: Any, name: str, value: str
) -> None:
    """A header of the error wins over one of the response, and both win over the default."""
    assert serve(Refuser("request", error, headers)).get("/v1/kv/a").headers[name] == value


@pytest.mark.parametrize(
    ("hook", "status", "method", "headers", "outcome", "retryable"),
    [
        ("request", 429, "PUT", {}, "not_applied", True),
        ("resource", 503, "PUT", {}, "not_applied", True),
        ("request", 403, "PUT", {}, "not_applied", False),
        ("resource", 429, "PUT", {"X-Write": "1"}, "unknown", False),
        ("response", 503, "PUT", {}, "unknown", False),
        ("response", 429, "GET", {}, "not_applied", False),
    ],
)
def test_middleware_error_is_retryable_only_before_the_responder_runs(
    serve: Any, *, hook: str, status: int, method: str, headers: Any, outcome: str, retryable: bool
) -> None:
    """Middleware's 429 and 503 are retryable unless the responder has run or the request has written."""
    answer = serve(Refuser(hook, falcon.HTTPError(status))).request(method, "/v1/kv/a", None, headers)
    problem = json.loads(answer.body)
    assert (answer.status, problem["outcome"], problem["retryable"]) == (status, outcome, retryable)


@pytest.mark.parametrize(
    ("status", "text", "kept"),
    [
        (403, "over quota", {"detail": "over quota"}),
        (429, '{"limit": 5, "outcome": "not_applied"}', {"limit": 5}),
        (500, "", {"code": "internal_server_error"}),
    ],
)
@pytest.mark.parametrize("is_raised", [False, True])
def test_middleware_error_after_a_write_reports_an_unknown_outcome(
    serve: Any, status: int, text: str, kept: dict[str, Any], is_raised: bool
) -> None:
    """Middleware's own error response gets the outcome `unknown` after a write, and is otherwise unchanged."""

    class Replacer:
        async def process_response(self, _req: Any, resp: Any, *_rest: Any) -> None:
            resp.retry_after = 60
            if is_raised:
                raise falcon.HTTPStatus(status, text=text)
            resp.status, resp.text = status, text

    served = serve(Replacer())
    answer = served.request("PUT", "/v1/kv/a", b"1", {})
    assert (answer.status, answer.headers["retry-after"]) == (status, "60")
    assert json.loads(answer.body).items() >= {"outcome": "unknown", "retryable": False, **kept}.items()
    assert served.get("/v1/kv/a").body == text.encode()
    assert served.request("PUT", "/v1/kv/a", b"2", {"If-None-Match": "*"}).body == text.encode()


@pytest.mark.parametrize("status", [408, 429, 502, 503, 504])
def test_write_is_retried_and_applied_once_if_middleware_returns_a_transient_error(serve: Any, status: int) -> None:
    """The retry returns the result of the first attempt."""
    failures = [status]

    class FailsOnce:
        async def process_response(self, req: Any, resp: Any, *_rest: Any) -> None:
            if failures and req.method != "GET":
                resp.status, resp.text = failures.pop(), "the audit log is busy"

    with Client(f"127.0.0.1:{serve(FailsOnce()).port}") as client:
        assert (client.add("n"), failures) == (1, [])


def test_test_kit_enforces_user_permissions() -> None:
    """With `falcon.testing`, a user's permissions apply as on a node."""

    async def statuses() -> list[int]:
        app = HttpApp(access="names")
        shop = await app.add_user("shop", write=["shop/*"])
        async with falcon.testing.ASGIConductor(app, headers=shop) as conductor:
            return [(await conductor.put(f"/v1/kv/{key}", body="1")).status_code for key in ("shop/a", "bank/a")]

    assert asyncio.run(statuses()) == [204, 403]


def test_leases_can_be_renewed_with_falcon_testing() -> None:
    """`HttpApp` has no real connection that could remember the renewals."""

    async def statuses() -> list[int]:
        async with falcon.testing.ASGIConductor(HttpApp()) as conductor:
            lease = (await conductor.simulate_post("/v1/leases?ttl_s=600")).json["lease"]
            single = await conductor.simulate_post(f"/v1/leases/{lease}")
            batch = await conductor.simulate_post("/v1/leases/keepalive", json={"leases": [lease]})
            return [single.status_code, batch.status_code]

    assert asyncio.run(statuses()) == [200, 200]


@pytest.mark.long
def test_the_manuals_example_runs_on_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The configuration selects the middleware of a one-file plugin, and gives it its settings."""
    page = (ROOT / "docs/extend/middleware.md").read_text()
    code, toml = (page.partition(f"```{language}\n")[2].partition("```")[0] for language in ("py", "toml"))
    (tmp_path / "cors.py").write_text(code)
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "none")
    with Deployment(
        tmp_path, storage="memory", extra=toml.replace("plugins =", "[plugins]\nfiles =")
    ).started() as node:
        for origin, allowed in (("https://app.example", True), ("https://other.example", False)):
            headers = Endpoint(node.port).get("/v1/kv", Origin=origin).headers
            assert ("access-control-allow-origin" in headers) == allowed
