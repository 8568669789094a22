"""Reads requests: the body, header fields as bytes, keys and query parameters.

Keys are bytes, so they are read from the raw path: the decoded path of ASGI replaces bytes that are not UTF-8, so
that `%FF%FE` and `%FE%FF` would be one key. `%2F` and `/` are the same byte; nothing else is normalised.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import unquote_to_bytes

import falcon.asgi

from raftkv_core.commands import LeaseIdGenerator
from raftkv_core.errors import OutcomeUnknown, RequestError, Unavailable
from raftkv_core.values import Outcome, raise_for_status
from raftkv_server.auth import LimitedStore
from raftkv_transport_http_falcon.api.messages.parameters import Limits
from raftkv_transport_http_falcon.connections.exchange import BODY
from raftkv_transport_http_falcon.problems import Problem, from_error

__all__ = ["REVISION_MAX", "Query", "Request", "decode_key", "read_options"]

_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
REVISION_MAX: Final = (1 << 63) - 1


class Request(falcon.asgi.Request):
    """Falcon's request, extended with the caller's store, the raw body and query parsing."""

    __slots__ = ("limits", "store")

    limits: Limits
    """The parameters in the route's description. Set by the router."""
    store: LimitedStore
    """The store, restricted to the caller's permissions.

    Set by the router, unless the route needs no authentication.
    """
    fields: Mapping[bytes, bytes] = vars(falcon.asgi.Request)["_asgi_headers"]
    """Header fields by their lower-case names. This is Falcon's slot under another name, which is faster than a
    property."""

    def body(self) -> bytes:
        """The whole body as raw bytes. Raises Problem 415 if it is compressed, and 400 if it is only a part, as when
        `curl -C` continues an upload."""
        fields = self.fields
        if b"content-encoding" in fields:
            self.check_encoding()
        if b"content-range" in fields:
            raise Problem(
                400, "partial_body", "partial bodies are not supported; send the whole body, without Content-Range"
            )
        body: bytes = self.scope[BODY]
        return body

    def query(self) -> Query:
        """Parse the query. Raises Problem 400 for a parameter that the route does not describe."""
        return Query(self.scope["query_string"], self.limits)

    @property
    def timeout_s(self) -> float | None:
        """The parameter `timeout_s`, for routes without other parameters. Raises Problem 400."""
        return self.query().seconds("timeout_s") if self.scope["query_string"] else None

    def lease_ids(self) -> LeaseIdGenerator:
        """Return the generator of ids for this request's new leases."""
        return LeaseIdGenerator(self.fields.get(b"idempotency-key"), self.store.name)

    async def propose(self, command: bytes, *, timeout_s: float | None) -> Outcome:
        """Apply a command for the caller, and return its outcome. Raises RequestError, Problem."""
        outcome = await self.store.propose(command, timeout_s=timeout_s)
        if not outcome.status:
            return outcome
        try:
            return raise_for_status(outcome)
        except OutcomeUnknown as error:
            raise await self._sequence_passed(error) from None

    async def _sequence_passed(self, error: OutcomeUnknown) -> Problem:
        """Build the HTTP error for a write whose idempotency key has an outdated sequence number.

        The error states how long the store remembers idempotency keys, from which the client can tell whether an
        earlier attempt may have been applied.
        """
        problem = from_error(error)
        # Without this field, the client treats the outcome as unknown.
        with suppress(RequestError):
            settings = await self.read_settings()
            problem.members["remembered_s"] = settings["dedupe_ttl_ms"] // 1_000
        return problem

    async def read_settings(self) -> dict[str, int]:
        """Return the replicated settings. Raises Unavailable on a node without a store, which has only defaults."""
        status = await self.store.status()
        if status.get("history_id") == "" and not status["revision"]:
            raise Unavailable("this node does not have the cluster's data yet; ask another node", code="no_data")
        settings: dict[str, int] = status["settings"]
        return settings

    def check_encoding(self) -> None:
        """Raise Problem 415 if the body is compressed."""
        encoding = self.fields.get(b"content-encoding")
        if encoding is not None and encoding.strip().lower() != b"identity":
            raise Problem(
                415,
                "content_encoding",
                f"Content-Encoding {encoding.decode('latin-1')!r} is not supported; send the body uncompressed",
            )

    def text_field(self, name: bytes) -> str:
        """A header field as text, empty when absent."""
        return self.fields.get(name, b"").strip(b" \t").decode("latin-1")


def decode_key(raw: bytes) -> bytes:
    """Undo percent-encoding, once. Raises Problem 400 for a stray %."""
    if b"%" not in raw:
        return raw
    if _BAD_ESCAPE.search(raw):
        raise Problem(
            400, "bad_percent_encoding", "% must be followed by two hexadecimal digits; write a literal % as %25"
        )
    return unquote_to_bytes(raw)


class Query:
    """The parameters after `?`, as bytes. As in HTML forms, + is a space and %2B a plus."""

    def __init__(self, query: bytes, known: Limits | None) -> None:
        """Parse a URL's query string. Raises Problem 400 for a repeated or unknown parameter.

        `known` maps the allowed parameter names to their numeric limits; None allows any name.
        """
        self._limits = known or {}
        self._values: dict[str, bytes] = {}
        for pair in query.split(b"&"):
            if not pair:
                continue
            raw_name, _, raw_value = pair.partition(b"=")
            name = decode_key(raw_name.replace(b"+", b" ")).decode("latin-1")
            if known is not None and name not in known:
                expected = ", ".join(sorted(known)) or "none"
                raise Problem(400, "unknown_parameter", f"unknown query parameter {name!r}; known: {expected}")
            if name in self._values:
                raise Problem(400, "repeated_parameter", f"the parameter {name!r} is given twice")
            self._values[name] = decode_key(raw_value.replace(b"+", b" "))

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def __iter__(self) -> Iterator[tuple[str, bytes]]:
        return iter(self._values.items())

    def get(self, name: str) -> bytes | None:
        return self._values.get(name)

    def text(self, name: str) -> str:
        return self._values.get(name, b"").decode("latin-1")

    def flag(self, name: str) -> bool:
        """Parse a boolean parameter: `?name`, `?name=true` and `?name=1` are true."""
        if name not in self._values:
            return False
        value = self._values[name].lower()
        if value in (b"", b"1", b"true"):
            return True
        if value in (b"0", b"false"):
            return False
        raise self._parameter_error(name, "true or false")

    def number(self, name: str, *, maximum: int | None = None) -> int | None:
        """Parse an integer parameter within its declared range; None if absent.

        `maximum` overrides the upper limit.
        """
        value = self._values.get(name)
        if value is None:
            return None
        minimum, described = self._limits[name]
        maximum = described if maximum is None else maximum
        if not value.isdigit() or len(value) > 19 or not minimum <= int(value) <= maximum:
            raise self._parameter_error(name, f"an integer from {minimum} to {maximum}")
        return int(value)

    def seconds(self, name: str) -> float | None:
        """Parse a positive duration in seconds, up to the declared limit; None if absent."""
        value = self._values.get(name)
        if value is None:
            return None

        maximum = self._limits[name][1]
        try:
            seconds = float(value)
        except ValueError:
            seconds = 0.0

        if not 0 < seconds <= maximum:
            raise self._parameter_error(name, f"seconds, above 0 and up to {maximum:,.10g}")
        return seconds

    def choice(self, name: str, choices: tuple[str, ...]) -> str | None:
        if name not in self._values:
            return None
        value = self.text(name)
        if value not in choices:
            raise self._parameter_error(name, " or ".join(choices))
        return value

    def _parameter_error(self, name: str, expected: str) -> Problem:
        return Problem(400, "bad_parameter", f"{name} must be {expected}, not {self.text(name)!r}")


def read_options(query: Query) -> dict[str, Any]:
    """Parse a query's consistency and timeout parameters into keyword arguments for `Store.get` and `Store.range`.

    Absent parameters are left out, so that the store's defaults apply. Raises Problem 400.
    """
    options: dict[str, Any] = {}
    level = query.choice("level", ("linearizable", "lease", "stale"))
    if level is not None:
        options["level"] = level

    for name in ("revision", "min_revision"):
        number = query.number(name)
        if number is not None:
            options[name] = number

    max_lag_ms = query.number("max_lag_ms")
    if max_lag_ms is not None:
        if options.get("level") != "stale":
            raise Problem(400, "bad_parameter", "max_lag_ms requires level=stale; the other levels are never behind")
        options["max_lag_s"] = max_lag_ms / 1_000

    timeout_s = query.seconds("timeout_s")
    if timeout_s is not None:
        options["timeout_s"] = timeout_s
    return options
