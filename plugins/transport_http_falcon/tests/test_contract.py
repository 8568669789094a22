"""The HTTP transport under the contract of transports: real gunicorn, before a node socket of the kit's."""

from __future__ import annotations

import base64
import http.client
import json
from collections.abc import Iterator, Mapping
from typing import Any, ClassVar, get_args
from urllib.parse import quote, urlencode

from raftkv_transport_http_falcon.plugin import raftkv_register_transport

from raftkv_core import errors
from raftkv_core.addresses import Address
from raftkv_core.errors import RequestError
from raftkv_core.hookspecs import TransportPlugin
from raftkv_testing.transport import Client, Event, Got, TransportClaim, TransportContract


class HttpClient(Client):
    """The standard library's client."""

    def __init__(self, address: Address, headers: Mapping[str, str]) -> None:
        self._connection = http.client.HTTPConnection(address.host, address.port, timeout=30)
        self._headers = dict(headers)

    def put(self, key: bytes, value: bytes) -> int:
        return _revision(self._ask("PUT", key, value))

    def create(self, key: bytes, value: bytes) -> int:
        return _revision(self._ask("PUT", key, value, {"If-None-Match": "*"}))

    def delete(self, key: bytes) -> int:
        return _revision(self._ask("DELETE", key))

    def get(self, key: bytes, **options: Any) -> Got:
        query = urlencode({name: value for name, value in options.items() if value is not None})
        response = self._ask("GET", key, query=query)
        value = response.read()
        found = None if response.status == 404 else value
        return Got(found, _revision(response), response.headers["Raftkv-Level"])

    def range(self, start: bytes, end: bytes | None, limit: int) -> list[tuple[bytes, bytes]]:
        query = urlencode({"start": start, "limit": limit, **({} if end is None else {"end": end})})
        document = json.loads(self._send("GET", f"/v1/kv?{query}").read())
        return [(_octets(row, "key"), _octets(row, "value")) for row in document["rows"]]

    def watch(self, after: int) -> Iterator[Event]:
        response = self._send("GET", f"/v1/watch?after={after}")
        while line := response.readline():
            name, _, data = line.decode().rstrip("\n").partition(": ")
            if name == "data":
                row = json.loads(data)
                if "outcome" in row:
                    raise _error(row)
                yield Event(row["revision"], _octets(row, "key"), _octets(row, "value") if "version" in row else None)

    def close(self) -> None:
        self._connection.close()

    def _ask(
        self,
        method: str,
        key: bytes,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        query: str = "",
    ) -> http.client.HTTPResponse:
        return self._send(method, f"/v1/kv/{quote(key, safe='')}" + (query and f"?{query}"), body, headers or {})

    def _send(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> http.client.HTTPResponse:
        try:
            self._connection.request(method, path, body, {**self._headers, **(headers or {})})
            response = self._connection.getresponse()
        except http.client.HTTPException as error:
            raise ConnectionError(str(error)) from error
        if response.status >= 400:
            problem = json.loads(response.read())
            if (response.status, problem["code"]) != (404, "key_not_found"):
                raise _error(problem)
        elif method in ("PUT", "DELETE"):
            response.read()
        return response


def _revision(response: http.client.HTTPResponse) -> int:
    return int(response.headers["Raftkv-Revision"])


def _octets(row: Mapping[str, Any], name: str) -> bytes:
    return row[name].encode() if name in row else base64.b64decode(row[f"{name}_base64"])


KINDS: dict[int, type[RequestError]] = {
    409: errors.Refused,
    410: errors.Compacted,
    412: errors.Refused,
    429: errors.Overloaded,
    503: errors.Unavailable,
    504: errors.OutcomeUnknown,
    507: errors.NoSpace,
}


def _error(problem: Mapping[str, Any]) -> RequestError:
    """What the problem document says, in the words of the core."""
    kind = KINDS.get(problem["status"], errors.InvalidRequest)
    if problem["code"] == "not_applied":
        kind = errors.NotApplied
    if problem["outcome"] == "unknown":
        kind = errors.OutcomeUnknown
    return kind(f"{problem['code']}: {problem['detail']}", code=problem["code"])


def _registered() -> TransportPlugin:
    found: list[Any] = []
    raftkv_register_transport(found.append)
    return found[0]  # type: ignore[no-any-return]


class TestHttp(TransportContract):
    """Two workers, and no longer times than a test can wait for; else as it is installed."""

    plugin = _registered()
    long_tests = (
        "test_a_port_in_use_is_a_clear_error",
        "test_a_stop_does_not_wait_for_ever",
        "test_a_stop_does_not_wait_for_those_who_want_nothing",
        "test_a_stop_finishes_what_is_under_way",
        "test_clients_are_served_when_it_has_started",
        "test_it_can_be_started_again",
        "test_it_opens_no_storage",
        "test_watchers_do_not_disturb_each_other",
    )
    settings: ClassVar[Mapping[str, Any]] = {
        "bind": "127.0.0.1:{port}",
        "management_bind": "127.0.0.1:{port}",
        "workers": 2,
        "graceful_timeout_s": 10.0,
        "keepalive_s": 9.0,
    }
    claims: ClassVar[frozenset[TransportClaim]] = frozenset(get_args(TransportClaim))
    listener = "http"

    def connect(self, address: Address, *, credential: bool) -> Client:
        return HttpClient(address, {"Authorization": "Bearer secret"} if credential else {})

    def connect_with_token(self, address: Address, token: str) -> Client:
        return HttpClient(address, {"Authorization": f"Bearer {token}"})
