"""Access control: tokens, origins and host names."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from raftkv_transport_http_falcon.serving.routes import ROUTES

from raftkv_server.auth.token_files import TokenFile
from raftkv_testing.waiting import wait_for

OPEN = {"/livez", "/readyz", "/health"}


@pytest.fixture
def protected(serve: Callable[..., Any], tmp_path: Path) -> Any:
    (tmp_path / "tokens").write_text("# comment\nfirst\n\nsecond\n")
    return serve(token_file=str(tmp_path / "tokens"))


@pytest.mark.parametrize("credential", [None, "Bearer wrong"])
def test_every_route_except_health_checks_requires_a_token(protected: Any, credential: str | None) -> None:
    """This covers all methods of all routes except health checks, unknown paths and trailing slashes."""
    headers = {} if credential is None else {"Authorization": credential}
    for route in ROUTES:
        endpoint = protected if route.listener == "http" else protected.management
        for method in (*route.methods, "OPTIONS", "PATCH"):
            for slash in ("", "/"):
                path = route.path.replace("{key}", "a") + slash
                answer = endpoint.request(method, path, headers=headers)
                expected = route.path not in OPEN or slash
                assert (answer.status == 401) == bool(expected), (method, path)
                if expected:
                    assert answer.headers["www-authenticate"] == "Bearer"
    assert protected.request("GET", "/nowhere", headers=headers).status == 401
    assert protected.store.commands == []


@pytest.mark.parametrize(
    "credential", ["", "Bearer", "Bearer ", "Bearer firs", "Bearer # comment", "Basic first", "first"]
)
def test_partial_or_malformed_token_is_refused(protected: Any, credential: str) -> None:
    """Part of a token, a comment of the file or another scheme is refused."""
    assert protected.request("PUT", "/v1/kv/a", b"1", {"Authorization": credential}).status == 401
    assert protected.store.commands == []


@pytest.mark.parametrize("credential", ["Bearer first", "bearer second", "BEARER  first "])
def test_every_token_in_the_file_is_accepted(protected: Any, credential: str) -> None:
    """Every token in the file works."""
    assert protected.request("PUT", "/v1/kv/a", b"1", {"Authorization": credential}).status == 204


def test_revoked_token_aborts_waiting_requests(
    serve: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that waits for changes or a lock is refused when its token is removed, and holds no lock."""
    monkeypatch.setattr(TokenFile, "CHECK_INTERVAL_S", 0.0)
    file = tmp_path / "tokens"
    file.write_text("stays\nremoved")
    served = serve(token_file=str(file))
    stays, removed = ({"Authorization": f"Bearer {token}"} for token in ("stays", "removed"))
    lease = served.request("POST", "/v1/locks/job?ttl_s=600", headers=stays).json()["lease"]
    watch, watches = served.store.watch, []
    monkeypatch.setattr(served.store, "watch", lambda *args, **kw: watches.append(args) or watch(*args, **kw))
    with ThreadPoolExecutor() as pool:
        lock = pool.submit(served.request, "POST", "/v1/locks/job?wait_s=600&ttl_s=600", None, removed)
        wait_for(lambda: served.get("/v1/locks/job", **stays).json()["waiting"], "the wait for the lock")
        known = len(watches)
        changes = pool.submit(served.request, "GET", "/v1/changes?prefix=secret&wait_s=60", None, removed)
        wait_for(lambda: len(watches) > known, "the wait for changes")
        file.write_text("stays")
        served.request("PUT", "/v1/kv/secret", b"new", stays)
        assert served.request("DELETE", f"/v1/locks/job?lease={lease}", headers=stays).status == 204
        for answer in (lock.result(), changes.result()):
            answer.assert_problem(401, "unauthorized")
    wait_for(lambda: served.get("/v1/locks/job", **stays).json()["holders"] == [], "the removal of the claim")


class TestBrowsers:
    """Pages of other sites cannot write here, nor read a store on somebody's machine."""

    @pytest.mark.parametrize(
        "headers",
        [
            {"Origin": "http://evil.example"},
            {"Origin": "null"},
            {"Origin": "http://127.0.0.1:1"},
            {"Sec-Fetch-Site": "cross-site"},
            {"Sec-Fetch-Site": "same-site"},
        ],
    )
    def test_cross_origin_writes_are_refused(self, served: Any, headers: dict[str, str]) -> None:
        """This includes requests that browsers send without a preflight, such as text/plain POSTs."""
        plain = {"Content-Type": "text/plain", **headers}
        served.request("POST", "/insert-val", b"x", plain).assert_problem(403, "cross_origin")
        served.request("PUT", "/v1/kv/a", b"x", headers).assert_problem(403, "cross_origin")
        served.request("DELETE", "/v1/kv/a", b"x", headers).assert_problem(403, "cross_origin")
        served.request("POST", "/v1/txn", b"{}", headers).assert_problem(403, "cross_origin")
        assert served.store.commands == []
        assert served.request("GET", "/v1/kv", None, headers).status == 200

    def test_same_origin_writes_are_allowed(self, served: Any) -> None:
        """Requests of the same origin are allowed."""
        headers = {"Host": f"127.0.0.1:{served.port}", "Origin": f"http://127.0.0.1:{served.port}"}
        request = "PUT /v1/kv/a HTTP/1.1\r\n" + "".join(f"{n}: {v}\r\n" for n, v in headers.items())
        answer = served.raw(f"{request}Sec-Fetch-Site: same-origin\r\nContent-Length: 1\r\n\r\nx".encode())
        assert answer.startswith(b"HTTP/1.1 204")

    @pytest.mark.parametrize(
        ("host", "is_known"),
        [
            ("127.0.0.1", True),
            ("127.0.0.1:8080", True),
            ("[::1]:8080", True),
            ("10.1.2.3", True),
            ("localhost:8080", True),
            ("LOCALHOST.", True),
            ("store.localhost", True),
            ("listed.example:8080", True),
            ("", True),
            ("evil.example", False),
            ("evil.example:8080", False),
            ("127.0.0.1.evil.example", False),
            ("notlocalhost", False),
        ],
    )
    def test_loopback_listener_refuses_foreign_host_names(
        self, serve: Callable[..., Any], host: str, is_known: bool
    ) -> None:
        """A foreign name that points to 127.0.0.1 is refused (DNS rebinding)."""
        answer = serve(hosts=["listed.example"]).raw(b"GET /version HTTP/1.1\r\nHost: %b\r\n\r\n" % host.encode())
        assert answer.startswith(b"HTTP/1.1 200" if is_known else b"HTTP/1.1 421")
        assert (b'"unknown_host"' in answer) != is_known

    def test_non_loopback_listeners_check_the_host_name_if_hosts_is_set(self, serve: Callable[..., Any]) -> None:
        """This protects a container whose ports are published on loopback. The advertised name needs no entry."""
        served = serve(bind="0.0.0.0:8080", management_bind="0.0.0.0:6000", hosts=["node1"], advertise="own:8080")
        for endpoint in (served, served.management):
            for host, status in {
                b"node1:80": b"200",
                b"own": b"200",
                b"10.0.0.1": b"200",
                b"a.example": b"421",
            }.items():
                assert endpoint.raw(b"GET /openapi.json HTTP/1.1\r\nHost: %b\r\n\r\n" % host).split()[1] == status

    def test_non_loopback_listener_accepts_any_host_name(self, serve: Callable[..., Any], protected: Any) -> None:
        """Other listeners may have names that we cannot know, and a token protects them."""
        request = b"GET /version HTTP/1.1\r\nHost: anything.example\r\nAuthorization: Bearer first\r\n\r\n"
        for served in (serve(bind="0.0.0.0:8080"), protected):  # the fixture listens on loopback whatever `bind` says
            assert served.raw(request).startswith(b"HTTP/1.1 200")
