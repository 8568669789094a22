"""Names are managed, recognised, refused and recorded. `test_rights_table.py` tries every route."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import CERTIFICATE, CLIENT_CERTIFICATE, Answer, read_answer
from raftkv_testing.deployment import DEADLINE_S

BOSS = {"Authorization": "Bearer boss"}


@pytest.fixture
def served(serve: Callable[..., Any], tmp_path: Path) -> Any:
    """A token file as released setups have it, without `access`."""
    (tmp_path / "tokens").write_text("boss")
    return serve(token_file=str(tmp_path / "tokens"))


def add(served: Any, name: str, body: Any = None) -> Answer:
    encoded = None if body is None else json.dumps(body).encode()
    return served.management.request(
        "POST", f"/v1/names/{name}", encoded, BOSS | {"Content-Type": "application/json"}
    )


def listed(served: Any) -> list[dict[str, Any]]:
    return served.management.get("/v1/names", **BOSS).json()["names"]


def bearer(added: Answer) -> dict[str, str]:
    return {"Authorization": f"Bearer {added.json()['token']}"}


def test_token_can_be_created_rotated_and_removed(served: Any) -> None:
    """The file's token is an admin's. The list never shows a token."""
    first, second = add(served, "deploy", {"write": ["app/*"], "read": ["a", "b", "c"]}), add(served, "deploy")
    assert [served.request("PUT", "/v1/kv/app/a", b"1", bearer(each)).status for each in (first, second)] == [
        204,
        204,
    ]
    assert [each["id"] for each in listed(served)[0]["tokens"]] == [first.json()["id"], second.json()["id"]]
    assert first.json()["token"] not in str(listed(served))
    removed = served.management.request(
        "DELETE", f"/v1/names/deploy?id={first.json()['id']}&read=a&read=c", None, BOSS
    )
    assert removed.json() == {"name": "deploy", "unconfirmed": []}
    assert [served.get("/v1/kv/app/a", **bearer(each)).status for each in (first, second)] == [401, 200]
    assert listed(served)[0]["read"] == ["b"]
    can = "/v1/can?name=deploy&right={}&key=app/x"
    assert served.management.get(can.format("write"), **BOSS).json() == {"allowed": True, "rule": "app/*"}
    assert served.management.get(can.format("admin"), **BOSS).json() == {"allowed": False, "rule": ""}
    assert served.management.request("DELETE", "/v1/names/deploy", None, BOSS).status == 200
    served.management.get(can.format("write"), **BOSS).assert_problem(404, "no_such_name")


@pytest.mark.parametrize("query", ["id=", "read=", "admin=false", "subject=0", "token=1", "id=a&id=b", "write=%FF"])
def test_user_delete_with_an_empty_or_invalid_selector_gets_400(served: Any, query: str) -> None:
    """An empty variable in a script must not remove the whole user."""
    add(served, "deploy", {"admin": True})
    before = listed(served)
    assert served.management.request("DELETE", f"/v1/names/deploy?{query}", None, BOSS).status == 400
    assert listed(served) == before


@pytest.mark.parametrize(
    ("name", "body"),
    [("a", {"reads": ["x"]}), ("a", {"read": "x*"}), ("a", {"admin": "no"}), ("a", []), ("", {}), ("a%0Ab", {})],
)
def test_invalid_grant_creates_no_user(served: Any, name: str, body: Any) -> None:
    """A misspelt field is not ignored, and a text is not taken for a list of rules."""
    assert add(served, name, body).status == 400
    assert listed(served) == []


def test_forbidden_error_reports_user_permission_and_key(served: Any) -> None:
    """The problem has them in its text and as fields. An import also names the line, and writes those before it."""
    deploy = served.add_name("deploy", write=["app/*"], read=["config/*"])
    refused = served.request("PUT", "/v1/kv/config/port", b"1", deploy)
    problem = refused.assert_problem(403, "forbidden", "not_applied", "name", "right", "rule")
    assert problem["detail"] == "deploy may not write 'config/port'"
    assert (problem["name"], problem["right"], problem["rule"]) == ("deploy", "write", "config/port")
    lines = b"".join(b'{"key":"%b","value":""}\n' % key for key in (b"app/1", b"app/2", b"other", b"app/3"))
    problem = served.request("POST", "/v1/import", lines, deploy | {"Content-Type": "application/x-ndjson"}).json()
    assert (problem["status"], problem["line"], problem["written"], problem["rule"]) == (403, 3, 2, "other")


def test_forbidden_request_is_refused_before_its_body_is_read(served: Any) -> None:
    """A caller without the route's permission uses no memory for bodies."""
    header = served.add_name("deploy")["Authorization"].encode()
    with served.management.connect() as connection:
        head = b"PUT /v1/settings HTTP/1.1\r\nHost: a\r\nAuthorization: %b\r\nContent-Length: 2000000\r\n\r\n"
        connection.sendall(head % header)
        assert connection.recv(65_536).startswith(b"HTTP/1.1 403")


def test_reads_report_the_last_writer(served: Any) -> None:
    """An export with writers can be imported, but its rows cannot claim another writer."""
    one, other = (served.add_name(name, write=["*"]) for name in ("one", "other"))
    served.request("PUT", "/v1/kv/a", b"1", one)
    read = served.get("/v1/kv/a", **other)
    assert (read.headers["raftkv-writer"], read.headers["content-type"]) == ("one", "application/octet-stream")
    assert served.get("/v1/changes?after=0", **other).json()["changes"][0]["writer"] == "one"
    exported = served.get("/v1/export", **other).body
    assert (
        served.request("POST", "/v1/import", exported, other | {"Content-Type": "application/x-ndjson"}).status == 200
    )
    assert served.get("/v1/kv", **one).json()["rows"][0]["writer"] == "other"
    served.request("PUT", "/v1/kv/a", b"2", BOSS)
    assert "raftkv-writer" not in served.get("/v1/kv/a", **one).headers


@pytest.mark.parametrize("target", ["/v1/leases?ttl_s=600", "/v1/locks/NAME?ttl_s=600"])
def test_users_do_not_share_idempotency_keys(served: Any, target: str) -> None:
    """The same key gives each name a lease of its own, and the same again on a retry."""
    tokens = {name: served.add_name(name, write=["*"]) | {"Idempotency-Key": "same"} for name in ("a", "b")}
    leases = [
        served.request("POST", target.replace("NAME", name), None, tokens[name]).json()["lease"] for name in "aba"
    ]
    assert leases[0] == leases[2] != leases[1]


def test_listener_without_authentication_accepts_writes_with_or_without_a_token(serve: Callable[..., Any]) -> None:
    """Names can be prepared before `access = "names"` is set; until then, tokens are ignored."""
    served = serve()
    token = bearer(add(served, "deploy"))
    assert [served.request("PUT", "/v1/kv/a", b"1", headers).status for headers in ({}, token)] == [204, 204]


def test_certificate_identifies_the_user_unless_a_token_is_sent(serve: Callable[..., Any]) -> None:
    """A wrong token is refused even beside a good certificate."""
    tls = {"tls_cert_file": CERTIFICATE, "tls_key_file": CERTIFICATE, "tls_client_ca_file": CLIENT_CERTIFICATE}
    served = serve(access="names", **tls)
    context = ssl.create_default_context(cafile=CERTIFICATE)
    context.load_cert_chain(CLIENT_CERTIFICATE)

    def put(key: str, **headers: str) -> Answer:
        connection.request("PUT", f"/v1/kv/{key}", b"1", headers)
        return read_answer(connection.getresponse())

    with closing(
        http.client.HTTPSConnection("localhost", served.port, timeout=DEADLINE_S, context=context)
    ) as connection:
        assert "'app.example'" in put("app/a").assert_problem(401, "unauthorized")["detail"]
        served.add_name("app", write=["app/*"], subject="app.example", token=False)
        other = served.add_name("other", write=["other/*"])
        assert [put(key).status for key in ("app/a", "other/a")] == [204, 403]
        assert [put(key, **other).status for key in ("app/a", "other/a")] == [403, 204]
        assert {put("app/a", Authorization=wrong).status for wrong in ("Bearer rkv_1", "Bearer", "Basic a", "")} == {
            401
        }
        served.remove_name("app", subject=True)
        assert put("app/a").status == 401


def test_batched_delete_needs_permission_on_the_whole_range(served: Any) -> None:
    """A caller that may read more than it may write is refused at once, not after its own keys are gone."""
    deploy = served.add_name("deploy", write=["app/*"], read=["*"])
    served.call(lambda: served.store.set_up(**{"app/a": b"1", "other": b"2"}))
    assert served.request("DELETE", "/v1/kv?start=app/&limit=1", None, deploy).status == 403
    assert served.store.value(b"app/a") == b"1"


def test_whoami_returns_the_permissions_of_the_caller(served: Any, serve: Callable[..., Any]) -> None:
    """The end is that of the token in use. A token file and an open listener give an admin without a name."""
    lasting = add(served, "red", {"write": ["red/*"], "read": ["motd"]})
    ending = add(served, "red", {"ttl_s": 3_600})
    red = {"name": "red", "admin": False, "metrics": False, "backup": False}
    red |= {"read": ["motd"], "write": ["red/*"], "expires": None}
    assert served.get("/v1/whoami", **bearer(lasting)).json() == red
    assert served.get("/v1/whoami", **bearer(ending)).json() == red | {"expires": ending.json()["expires"]}
    admin = {"name": "", "admin": True, "metrics": True, "backup": True, "read": [], "write": [], "expires": None}
    assert served.get("/v1/whoami", **BOSS).json() == serve().get("/v1/whoami").json() == admin


def test_only_an_admin_sees_the_management_address(served: Any) -> None:
    """The console puts it into the command for a backup."""
    monitor = add(served, "monitor", {"metrics": True})
    assert served.get("/v1/cluster", **BOSS).json()["management_url"].startswith("http://127.0.0.1:")
    assert "management_url" not in served.get("/v1/cluster", **bearer(monitor)).json()
