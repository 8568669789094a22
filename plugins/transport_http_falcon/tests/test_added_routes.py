"""Other plugins add routes: the example of docs/reference/http-api.md, and plugins that are wrong."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import falcon.asgi
import pytest
from raftkv_transport_http_falcon.hookspecs import HttpFiles, HttpRoute
from raftkv_transport_http_falcon.serving import plugin_routes
from raftkv_transport_http_falcon.serving.routes import route_labels

from plugins.transport_http_falcon.tests.conftest import read_all
from raftkv_core.hookspecs import hookimpl
from raftkv_core.registry import PluginEntryPoint, Registry
from raftkv_testing.waiting import wait_for
from tools.docs.examples import blocks, commands

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/http-api.md"


class Plain:
    """A resource that answers nothing of its own."""

    def __init__(self, _store: Any) -> None: ...

    async def on_get(self, req: Any, resp: Any) -> None: ...


def plugin(name: str, *routes: tuple[Any, ...]) -> PluginEntryPoint:
    """Make a plugin that adds the given paths, each with what to load."""

    @hookimpl(optionalhook=True)
    def raftkv_register_http_routes(register: Callable[[Any], None]) -> None:
        for route in routes:
            register((HttpFiles if isinstance(route[1], Path) else HttpRoute)(*route))

    module = ModuleType(name)
    module.raftkv_register_http_routes = raftkv_register_http_routes  # type: ignore[attr-defined]
    return PluginEntryPoint(name, f"raftkv-{name}", "1.0", lambda: module, package=name)


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch, served: Any) -> Callable[..., None]:
    """Start the served store with these plugins."""

    def installed(*entries: PluginEntryPoint, disabled: tuple[str, ...] = ()) -> None:
        monkeypatch.setattr(plugin_routes, "node_registry", lambda _disabled: Registry(entries, disabled))
        served.call(lambda: plugin_routes.add_routes(served.site.data.router, served.site.service))

    return installed


@pytest.fixture
def example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[PluginEntryPoint]:
    """The plugin from the documentation."""
    (shown,) = (block for block in blocks(PAGE) if block.argument.endswith("raftkv_visits.py"))
    (tmp_path / "raftkv_visits.py").write_text(shown.body)
    monkeypatch.syspath_prepend(tmp_path)
    yield PluginEntryPoint("visits", "raftkv-visits", "1.0.0", lambda: __import__("raftkv_visits"))
    sys.modules.pop("raftkv_visits", None)


def test_documented_example_returns_the_documented_responses(
    served: Any, install: Any, example: PluginEntryPoint
) -> None:
    """Each request in the documentation gets the answer shown there."""
    install(example)
    (block,) = (block for block in blocks(PAGE) if "test_added_routes" in block.argument)
    _pip, *requests = commands(block.body)[1]
    assert len(requests) == 2
    for request in requests:
        method = "POST" if "-X POST" in request.text else "GET"
        answer = served.request(method, "/" + request.text.partition("8080/")[2], b"" if method == "POST" else None)
        assert (answer.status, answer.body.decode()) == (200, request.output)
        assert answer.headers["content-type"] == "application/json"


def test_header_set_by_a_plugin_route_overrides_the_default_header(
    served: Any, install: Any, example: PluginEntryPoint
) -> None:
    """A header that a route sets is sent once, and the other standard headers remain."""
    install(example)
    with served.connect() as connection:
        connection.sendall(b"GET /visits/a HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
        head = connection.makefile("rb").read().lower().partition(b"\r\n\r\n")[0]
    assert [line for line in head.split(b"\r\n") if b"cache-control" in line] == [b"cache-control: max-age=5"]
    assert b"nosniff" in head
    assert b"raftkv-node: node1" in head


def test_added_routes_appear_in_openapi_and_in_404_responses(
    served: Any, install: Any, example: PluginEntryPoint
) -> None:
    """The OpenAPI document has their docstrings and parameters, and a 404 lists them, too."""
    install(example)
    described = served.get("/openapi.json").json()["paths"]["/visits/{page}"]
    assert {method: each["summary"] for method, each in described.items()} == {
        "get": "how often a page was visited",
        "post": "count a visit",
    }
    assert [each["name"] for each in described["get"]["parameters"]] == ["page"]
    assert "/visits/{page}" in served.get("/v1/nothing").json()["detail"]
    assert route_labels(["/visits/{page}"])[-1] == "http:/visits/{page}"


def test_plugin_routes_refuse_cross_origin_posts_and_return_standard_errors(
    served: Any, install: Any, example: PluginEntryPoint
) -> None:
    """Cross-site POSTs of browsers are refused, and errors of the store become problem documents."""
    install(example)
    served.request("POST", "/visits/a", b"", {"Origin": "http://evil"}).assert_problem(403, "cross_origin")
    served.request("PUT", "/visits/a", b"").assert_problem(405, "method_not_allowed")
    served.get("/visits/" + "a" * 5_000).assert_problem(400, "key_too_long")


class Features:
    """Uses the parts of Falcon that only its own loop serves."""

    def __init__(self, _store: Any) -> None:
        Features.happened: list[str] = []

    async def on_head(self, _req: Any, resp: Any, part: bytes) -> None:
        resp.content_length = 5

    async def on_post(self, req: Any, resp: Any, part: bytes) -> None:
        async def later() -> None:
            self.happened.append("scheduled")

        resp.media = await req.get_media()
        resp.schedule(later)

    async def on_get(self, _req: Any, resp: Any, part: bytes) -> None:
        resp.set_cookie("a", "1", secure=False, http_only=False)
        resp.append_header("Set-Cookie", "b=2")
        if part == b"missing":
            raise falcon.HTTPNotFound
        if part == b"events":
            resp.sse = self._events()
        if part == b"broken":
            resp.stream = self._broken()

    async def _events(self) -> Any:
        try:
            yield falcon.asgi.SSEvent(text="hello")
            await asyncio.Event().wait()
        finally:
            self.happened.append("ended")

    async def _broken(self) -> Any:
        yield b"first"
        raise OSError


class TestFalconFeatures:
    """A plugin's route is an ordinary Falcon resource."""

    @pytest.fixture(autouse=True)
    def installed(self, install: Any) -> None:
        install(plugin("p", ("/features/{part}", f"{__name__}:Features")))

    @pytest.mark.parametrize(("part", "status"), [(b"plain", b"200"), (b"missing", b"404")])
    def test_every_cookie_is_sent(self, served: Any, part: bytes, status: bytes) -> None:
        """Each has its own header, also beside an error."""
        head = served.raw(b"GET /features/%b HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % part).partition(b"\r\n\r\n")[0]
        assert head.split()[1] == status
        assert sorted(each for each in head.split(b"\r\n") if b"cookie" in each) == [
            b"set-cookie: a=1",
            b"set-cookie: b=2",
        ]

    def test_route_can_read_media_and_schedule_a_callback(self, served: Any) -> None:
        """`get_media` and `schedule` work, and HEAD keeps the length that the route states."""
        assert served.request("POST", "/features/a", b"[1]", {"Content-Type": "application/json"}).json() == [1]
        wait_for(lambda: Features.happened == ["scheduled"], "the callback")
        assert served.request("HEAD", "/features/a").headers["content-length"] == "5"

    def test_event_generator_is_closed_when_the_client_disconnects(self, served: Any) -> None:
        """The generator is then closed."""
        with served.connect() as connection:
            connection.sendall(b"GET /features/events HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            received = b""
            while b"data: hello" not in received:
                received += connection.recv(65_536) or pytest.fail("the stream ended early")
        assert b"content-type: text/event-stream" in received
        wait_for(lambda: Features.happened == ["ended"], "the end of the generator")

    def test_response_that_fails_mid_stream_omits_the_terminating_chunk(self, served: Any) -> None:
        """The client sees that the last chunk is missing."""
        with served.connect() as connection:
            connection.sendall(b"GET /features/broken HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert read_all(connection).endswith(b"first\r\n")


class Secrets:
    """Reads through the caller's store, or streams from its own until the test lets it go on."""

    send_continue: asyncio.Event

    def __init__(self, _store: Any) -> None:
        Secrets.send_continue = asyncio.Event()

    async def on_post(self, req: Any, resp: Any, key: bytes) -> None:
        record, _info = await req.store.get(key)
        resp.data = record.value

    async def on_get(self, _req: Any, resp: Any, key: bytes) -> None:
        async def parts() -> Any:
            yield b"early"
            await Secrets.send_continue.wait()
            yield b"late"

        resp.stream = parts()


class TestRights:
    """A route declares its right, or is for admins alone."""

    @pytest.fixture
    def served(self, serve: Callable[..., Any]) -> Any:
        return serve(access="names")

    def test_route_requires_its_declared_permission(self, served: Any, install: Any) -> None:
        """`req.store` is limited to the caller."""
        plain, secrets = f"{__name__}:Plain", f"{__name__}:Secrets"
        install(plugin("p", ("/old", plain), ("/figures", plain, "metrics"), ("/secrets/{key}", secrets, "any")))
        served.call(lambda: served.store.set_up(mine=b"1", yours=b"2"))
        rights = ({"admin": True}, {"metrics": True}, {"write": ["*"]}, {"read": ["mine"]})
        tokens = [served.add_name(f"name{number}", **each) for number, each in enumerate(rights)] + [{}]
        for method, path, statuses in (
            ("GET", "/old", [200, 403, 403, 403, 401]),
            ("GET", "/figures", [200, 200, 403, 403, 401]),
            ("POST", "/secrets/mine", [200, 403, 200, 200, 401]),
            ("POST", "/secrets/yours", [200, 403, 200, 403, 401]),
        ):
            assert [served.request(method, path, None, token).status for token in tokens] == statuses, path
        with pytest.raises(ValueError, match="admin, metrics or any"):
            HttpRoute("/open", plain, "open")

    def test_stream_closes_when_the_permission_is_revoked(self, served: Any, install: Any) -> None:
        """The stream ends even if the route does not use the caller's store."""
        install(plugin("p", ("/secrets/{key}", f"{__name__}:Secrets")))
        token = served.add_name("leaving", admin=True)["Authorization"]
        with served.connect() as connection:
            connection.sendall(f"GET /secrets/a HTTP/1.1\r\nHost: a\r\nAuthorization: {token}\r\n\r\n".encode())
            received = b""
            while b"early" not in received:
                received += connection.recv(65_536) or pytest.fail("the stream ended early")
            served.remove_name("leaving", admin=True)
            served.call(Secrets.send_continue.set)
            assert read_all(connection) == b""


class TestFiles:
    """Pages for browsers need no token, and open nothing else."""

    @pytest.fixture
    def served(self, serve: Callable[..., Any]) -> Any:
        return serve(access="names")

    @pytest.fixture
    def folder(self, tmp_path: Path) -> Path:
        for name in ("pages/index.html", "pages/lib/a.js", "pages/notes.txt", "outside.html"):
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(name)
        return tmp_path / "pages"

    def test_only_files_in_the_static_directory_are_served(self, served: Any, install: Any, folder: Path) -> None:
        """They have their type and a strict policy, and the management listener has none of them."""
        install(plugin("p", ("/guide/", folder)))
        page, script = served.get("/guide/"), served.get("/guide/lib/a.js")
        assert (page.body, page.headers["content-type"]) == (b"pages/index.html", "text/html; charset=utf-8")
        assert script.headers["content-type"] == "text/javascript; charset=utf-8"
        policy = page.headers["content-security-policy"]
        assert "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy
        assert page.headers["cross-origin-resource-policy"] == "same-origin"
        for name in ("notes.txt", "../outside.html", "%2E%2E%2Foutside.html", "lib"):
            served.get(f"/guide/{name}").assert_problem(404, "not_found")
        assert served.request("POST", "/guide/", b"x").status == 401
        user = served.add_name("any")
        for method in ("POST", "DELETE", "OPTIONS"):
            assert served.request(method, "/guide/lib/a.js", None, user).status == 404, method
        assert served.management.get("/guide/").status == 401
        assert served.get("/guide").headers["location"] == "guide/"

    @pytest.mark.parametrize("is_home", [True, False])
    def test_root_path_redirects_only_browsers(self, served: Any, install: Any, folder: Path, is_home: bool) -> None:
        """Other clients get at `/` what they get without the plugin."""
        install(plugin("p", ("/guide/", folder, is_home)))
        answer = served.get("/", Accept="text/html,*/*;q=0.8")
        assert (answer.status, answer.headers.get("location")) == ((302, "guide/") if is_home else (401, None))
        assert served.get("/", Accept="*/*").status == 401
        assert served.get("/", **served.add_name("any")).body == b"404 Not Found"
        assert served.get("/other", Accept="text/html").status == 401

    def test_static_files_cannot_shadow_a_route(self, served: Any, install: Any, folder: Path, caplog: Any) -> None:
        """The log says why they are not served."""
        wrong = [("/metrics/", folder), ("/v1/", folder), ("/guide", folder), ("/empty/", folder / "lib")]
        install(*(plugin(f"p{number}", each) for number, each in enumerate(wrong)))
        for reason in ("/metrics/ is already used", "not '/v1/'", "not '/guide'", "has no index.html"):
            assert reason in caplog.text
        assert served.get("/metrics").status == 401


def test_broken_plugin_is_logged_and_does_not_affect_others(
    served: Any, install: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """The log names a broken plugin and the reason, and the others work. A disabled plugin is ignored."""
    plain = f"{__name__}:Plain"
    sys.modules.setdefault(__name__, sys.modules[Plain.__module__])
    with caplog.at_level(logging.ERROR):
        install(
            plugin("taken", ("/get-val", plain)),
            plugin("below", ("/v1/mine", plain)),
            plugin("missing", ("/missing", "no_such_module:Resource")),
            plugin("off", ("/off", plain)),
            plugin("good", ("/good", plain)),
            disabled=("off",),
        )
    told = "\n".join(record.getMessage() for record in caplog.records)
    for name, reason in (
        ("taken", "/get-val is already used"),
        ("below", "/v1/ is reserved"),
        ("missing", "no_such_module"),
    ):
        assert f"a route of raftkv-{name} 1.0 is not served: " in told
        assert reason in told
    assert [served.get(path).status for path in ("/good", "/off", "/missing")] == [200, 404, 404]
