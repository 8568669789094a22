"""The access log, the slow-request log, and the client's address behind proxies."""

from __future__ import annotations

import logging
import time
from typing import Any

import pytest
from raftkv_transport_http_falcon.connections import request_log
from raftkv_transport_http_falcon.plugin import HttpSettings

from raftkv_server._util.slow_log import SlowLog


def access_lines(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    return [record.fields for record in caplog.records if record.name == "raftkv.access"]


def test_the_access_log_has_every_request_and_no_secret(serve: Any, caplog: pytest.LogCaptureFixture) -> None:
    """Each line has user, status and the id that the response carries; an unfit id is replaced."""
    caplog.set_level(logging.INFO)
    served = serve(access_log=True, access="names")
    user = served.add_name("shop", write=["*"])
    put = served.request("PUT", "/v1/kv/a%0A", b"hidden", {**user, "X-Request-ID": "mine-1"})
    refused = served.get("/v1/search?value=hidden", X_Request_ID='a" user="root')
    served.raw(b"nonsense\r\n\r\n")
    served.close()
    lines = access_lines(caplog)
    assert [(line["operation"], line["user"], line["status"], line["outcome"]) for line in lines] == [
        ("PUT /v1/kv/a%0A", "shop", 204, "ok"),
        ("GET /v1/search", "", 401, "not_applied"),
        ("- -", "", 400, "not_applied"),
    ]
    assert lines[0]["request_id"] == put.headers["x-request-id"] == "mine-1"
    assert lines[1]["request_id"] == refused.headers["x-request-id"]
    for secret in ("hidden", "root", user["Authorization"].split()[1]):
        assert secret not in str(lines)


def test_the_access_log_is_off_by_default(served: Any, caplog: pytest.LogCaptureFixture) -> None:
    """A request then gets neither a line nor an id."""
    caplog.set_level(logging.INFO)
    assert "x-request-id" not in served.get("/version").headers
    served.close()
    assert access_lines(caplog) == []


def test_long_poll_is_not_logged_as_slow(serve: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a threshold that every request exceeds, only those without `wait_s` are logged."""
    lines: list[Any] = []
    monkeypatch.setattr(request_log, "slow_requests", SlowLog(lambda **line: lines.append(line), time.monotonic, 0))
    served = serve()
    assert served.request("POST", "/v1/locks/a?wait_s=30", b"").status == 200
    assert served.get("/v1/changes?prefix=b&wait_s=0.01").status == 200
    served.get("/v1/kv/a")
    served.close()
    assert [(line["operation"], line["code"]) for line in lines] == [("GET /v1/kv/a", "key_not_found")]


@pytest.mark.parametrize(
    ("proxies", "peer", "header", "client"),
    [
        ([], "10.0.0.1", "192.0.2.1", "10.0.0.1"),
        (["10.0.0.0/24"], "10.0.1.1", "192.0.2.1", "10.0.1.1"),
        (["10.0.0.0/24"], "10.0.0.1", "192.0.2.9, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
        (["10.0.0.1"], "::ffff:10.0.0.1", "192.0.2.1:4711", "192.0.2.1"),
        (["10.0.0.1"], "10.0.0.1", "[2001:db8::1]:80", "2001:db8::1"),
        (["10.0.0.1"], "10.0.0.1", "192.0.2.1, user=root", "10.0.0.1"),
        (["10.0.0.1"], "10.0.0.1", "", "10.0.0.1"),
    ],
)
def test_x_forwarded_for_is_used_only_from_trusted_proxies(
    proxies: list[str], peer: str, header: str, client: str
) -> None:
    """The client is the last address in X-Forwarded-For that is not a trusted proxy."""
    log = request_log.RequestLog(HttpSettings(trusted_proxies=proxies))
    assert log.client_of({"client": (peer, 1), "headers": [(b"x-forwarded-for", header.encode())]}) == client


def test_trusted_proxies_setting_rejects_non_addresses() -> None:
    """gunicorn's `*` is refused, with the valid forms."""
    with pytest.raises(ValueError, match=r"trusted_proxies: .*10\.0\.0\.0/24"):
        HttpSettings(trusted_proxies=["*"])
