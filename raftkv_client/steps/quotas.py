"""Quotas on prefixes, and the space that folders take. Steps for both clients."""

from __future__ import annotations

from collections.abc import Mapping
from json import dumps
from types import EllipsisType
from typing import Any, NamedTuple

from raftkv_client.connections.attempts import Call, Steps, attempts
from raftkv_client.connections.wire import Request, document
from raftkv_client.steps.operations import Operations, query
from raftkv_client.values import Data, field_of, octets

__all__ = ["Limit", "Quota", "Usage", "quotas", "remove_quota", "set_quota", "usage"]

Limit = int | EllipsisType | None
"""None for no limit, or `...` to keep the one that is set."""


class Usage(NamedTuple):
    """The keys of a folder, and the bytes of those keys and their values."""

    prefix: str
    keys: int
    bytes: int


class Quota(NamedTuple):
    """The use of a prefix, and its limits; None: no limit."""

    prefix: str
    keys: int
    bytes: int
    keys_max: int | None
    bytes_max: int | None
    counting: bool
    """The quota is new: its use is too low so far, and it refuses nothing."""


def quotas(operations: Operations, *, timeout: float | None) -> Steps[list[Quota]]:
    call = Call(Request("GET", "/v1/quotas"), document, timeout=timeout)
    rows = (yield from attempts(operations.nodes, call, operations.timeout))["quotas"]
    return [Quota(_prefix_of(row), *(row[name] for name in Quota._fields[1:])) for row in rows]


def set_quota(
    operations: Operations, prefix: Data, *, keys_max: Limit, bytes_max: Limit, timeout: float | None
) -> Steps[None]:
    given = {name: most for name, most in (("keys_max", keys_max), ("bytes_max", bytes_max)) if most is not ...}
    request = Request("PUT", _target(prefix), {"content-type": "application/json"}, dumps(given).encode())
    return attempts(operations.nodes, Call(request, lambda _answer: None, timeout=timeout), operations.timeout)


def remove_quota(operations: Operations, prefix: Data, *, timeout: float | None) -> Steps[bool]:
    request = Request("DELETE", _target(prefix))
    call = Call(request, lambda _answer: True, timeout=timeout, absent={"no_such_quota": False})
    return attempts(operations.nodes, call, operations.timeout)


def usage(operations: Operations, prefix: Data, *, timeout: float | None) -> Steps[list[Usage]]:
    folders: dict[str, Usage] = {}
    target = f"/v1/usage{query(prefix=octets(prefix))}"
    while target:
        call = Call(Request("GET", target), document, timeout=timeout, is_patient=bool(folders))
        page = yield from attempts(operations.nodes, call, operations.timeout)
        for row in page["folders"]:  # a folder may span pages
            _name, keys, size = folders.get(name := _prefix_of(row), (name, 0, 0))
            folders[name] = Usage(name, keys + row["keys"], size + row["bytes"])
        target = page.get("next")
    return sorted(folders.values())


def _target(prefix: Data) -> str:
    return f"/v1/quotas{query(prefix=octets(prefix))}"


def _prefix_of(row: Mapping[str, Any]) -> str:
    return field_of(row, "prefix").decode("utf-8", "surrogateescape")
