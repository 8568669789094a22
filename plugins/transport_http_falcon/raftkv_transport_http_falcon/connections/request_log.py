"""The access log and the slow-request log of HTTP. Neither records a query, a body or a credential."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from math import inf
from typing import Any, Final

from raftkv_server.frontend.connections import SafeLogger, slow_requests
from raftkv_transport_http_falcon.connections.streamed_body import STREAMED_BODY
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["CLIENT_CLOSED", "FAILURE", "TRACE_ID", "USER", "RequestLog"]

USER: Final = "raftkv.user"
"""Scope key for the name of the authenticated user."""
FAILURE: Final = "raftkv.failure"
"""Scope key for the code and the outcome of a failed request."""
TRACE_ID: Final = "raftkv.trace_id"
"""Scope key for the id of the request's trace, in hexadecimal."""
_REQUEST_ID: Final = "raftkv.request_id"

CLIENT_CLOSED: Final = 499
"""The status of a request that was cancelled before its response, as in nginx. It is never sent."""

_PATH_BYTES_MAX: Final = 256
_VALID_ID: Final = re.compile(rb"[\w.:=+/@-]{1,128}")
_WAITS: Final = re.compile(rb"(^|&)wait_s=")
_WITH_PORT: Final = re.compile(r"\[(.+)\](?::\d+)?|([\d.]+):\d+")

_logger = SafeLogger("raftkv.access")


class RequestLog:
    """Writes one worker's access log and slow-request log."""

    def __init__(self, settings: HttpSettings) -> None:
        self.logs_all = settings.access_log
        self.threshold_s = -inf if self.logs_all else slow_requests.threshold_s
        """Requests faster than this many seconds need not be passed to `record`."""
        self._trusted_proxies = [ip_network(proxy) for proxy in settings.trusted_proxies]

    def assign_id(self, scope: dict[str, Any], headers: dict[str, str]) -> None:
        """Add `X-Request-ID` to the headers of a response, unless middleware has set it."""
        scope[_REQUEST_ID] = headers.setdefault("x-request-id", _id_of_client(scope) or os.urandom(16).hex())

    def record_refusal(self, scope: dict[str, Any], problem: Problem) -> None:
        """Log an error that the connection itself is about to send. `scope` may lack the request's head."""
        if self.logs_all:
            scope[FAILURE] = problem.code, problem.outcome
            self.assign_id(scope, problem.headers)
            self.record(scope, problem.status, 0.0)

    def record(self, scope: dict[str, Any], status: int, duration_s: float) -> None:
        """Log a request whose response has begun, or was cancelled."""
        is_slow = duration_s >= slow_requests.threshold_s and not _waits_on_purpose(scope)
        if not (is_slow or self.logs_all):
            return

        code, outcome = scope.get(FAILURE) or ("", _outcome_of(status))
        path = scope.get("raw_path", b"-")[:_PATH_BYTES_MAX].decode("latin-1")
        fields = {
            "operation": f"{scope.get('method', '-')} {path}",
            "user": scope.get(USER, ""),
            "client": self.client_of(scope),
            "duration_s": round(duration_s, 6),
            "status": status,
            "outcome": outcome,
        }
        optional = {
            "code": code,
            "request_id": scope.get(_REQUEST_ID) or _id_of_client(scope),
            "trace_id": scope.get(TRACE_ID),
        }
        fields |= {name: value for name, value in optional.items() if value}

        if self.logs_all:
            _logger.info("request", extra={"fields": fields})
        if is_slow:
            slow_requests.log(**fields)

    def client_of(self, scope: dict[str, Any]) -> str:
        """Return the client's address, following X-Forwarded-For backwards while the sender is a trusted proxy.

        The hops before the first untrusted one are ignored, because a client can forge them.
        """
        peer: str = scope["client"][0] if scope["client"] else ""
        if not self._trusted_proxies:
            return peer
        client = _parse_address(peer)
        if client is None:
            return peer

        hops = b",".join(_header_values(scope, b"x-forwarded-for")).decode("latin-1").split(",")
        while hops and any(client in network for network in self._trusted_proxies):
            previous_hop = _parse_address(hops.pop().strip())
            if previous_hop is None:
                break
            client = previous_hop

        return str(client)


def _outcome_of(status: int) -> str:
    if status == CLIENT_CLOSED:
        return "cancelled"
    return "ok" if status < 400 else "failed"


def _waits_on_purpose(scope: dict[str, Any]) -> bool:
    """Return whether the request is slow by design: it waits for a lock or a change, or uploads an import."""
    return STREAMED_BODY in scope or bool(_WAITS.search(scope["query_string"]))


def _header_values(scope: dict[str, Any], wanted: bytes) -> Iterable[bytes]:
    return (value.strip() for name, value in scope.get("headers", ()) if name == wanted)


def _id_of_client(scope: dict[str, Any]) -> str:
    given = b",".join(_header_values(scope, b"x-request-id"))
    return given.decode() if _VALID_ID.fullmatch(given) else ""


def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address that may have a port or a zone; None if it is invalid."""
    with_port = _WITH_PORT.fullmatch(text)
    if with_port:
        text = with_port[1] or with_port[2]
    try:
        # The zone, after the %, is dropped because it may be any text.
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
