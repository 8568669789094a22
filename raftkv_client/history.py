"""The past of the store: the versions of a key, the revision for a time, and reverts. Steps for both clients."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta, timezone
from operator import index
from typing import Any, NamedTuple

from raftkv_client.attempts import Call, Steps, attempts
from raftkv_client.batches import PAGE
from raftkv_client.errors import RequestError
from raftkv_client.operations import Operations, query, quoted
from raftkv_client.values import Data, field_of, octets
from raftkv_client.wire import Request, document

__all__ = ["KeyRevert", "RevertPlan", "Time", "Version", "history", "plan_revert", "revert", "revision_at"]

Time = datetime | timedelta
"""A time, local unless it has a zone; or how long ago."""


class Version(NamedTuple):
    """The state in which one revision left a key."""

    revision: int
    value: bytes | None
    """None if the revision deleted the key."""
    time: datetime | None
    """In UTC, accurate to about a second. None if the change has no time, or none yet."""
    writer: str
    """The user who made the change; empty if the caller was no user."""


class KeyRevert(NamedTuple):
    """What a revert does to one key. None stands for a key that does not exist."""

    key: str
    current: bytes | None
    old: bytes | None


class RevertPlan(NamedTuple):
    """The difference between the keys of a prefix at `revision` and at the older revision `to`."""

    prefix: Data
    to: int
    revision: int
    changes: list[KeyRevert]
    leased: list[str]
    """Keys that differ too, but are left alone because they have or had a lease."""
    transactions: int
    """How many it takes to write the changes."""


def history(operations: Operations, key: Data, *, limit: int | None, timeout: float | None) -> Steps[list[Version]]:
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be at least 1, not {limit}")
    versions: list[Version] = []
    target = f"/v1/history/{quoted(key)}?limit={min(limit or PAGE, PAGE)}"
    while target and (limit is None or len(versions) < limit):
        page = yield from _get(operations, target, timeout)
        versions += map(_version_of, page["versions"])
        target = page.get("next")
    return versions[:limit]


def revision_at(operations: Operations, time: Time, *, timeout: float | None) -> Steps[int]:
    if isinstance(time, timedelta):
        if time < timedelta(0):
            raise ValueError(f"a timedelta says how long ago, so it must not be negative: {time!r}")
        time = datetime.now(timezone.utc) - time
    elif not isinstance(time, datetime):
        raise TypeError(f"a time is a datetime, or a timedelta for how long ago, not {time!r}")
    answer = yield from _get(
        operations, f"/v1/revision{query(time=time.astimezone(timezone.utc).isoformat())}", timeout
    )
    return int(answer["revision"])


def plan_revert(operations: Operations, prefix: Data, to: int | Time, *, timeout: float | None) -> Steps[RevertPlan]:
    to = index(to) if isinstance(to, int) else (yield from revision_at(operations, to, timeout=timeout))
    changes: list[KeyRevert] = []
    leased: list[str] = []
    transactions = 0
    target = f"/v1/revert{query(prefix=octets(prefix), to=to)}"
    while True:
        part = yield from _get(operations, target, timeout)
        changes += (
            KeyRevert(_key_of(row), _value_in(row, "current"), _value_in(row, "old")) for row in part["changes"]
        )
        leased += map(_key_of, part["leased"])
        transactions += bool(part["changes"])
        if not (target := part.get("next")):
            return RevertPlan(prefix, to, part["revision"], changes, leased, transactions)


def revert(operations: Operations, plan: RevertPlan, *, in_parts: bool, timeout: float | None) -> Steps[int]:
    if plan.transactions > 1 and not in_parts:
        raise ValueError(f"this revert takes {plan.transactions} transactions; pass in_parts=True to allow that")
    revision, written = plan.revision, 0
    target = f"/v1/revert{query(prefix=octets(plan.prefix), to=plan.to, revision=plan.revision)}"
    while target and written < len(plan.changes):
        call = Call(Request("POST", target), document, timeout=timeout, is_sequenced=True)
        try:
            done = yield from attempts(operations.nodes, call, operations.timeout)
        except RequestError as error:
            if written:
                error.args = (f"the first {written:,} of {len(plan.changes):,} keys were reverted, then: {error}",)
            raise
        revision, written, target = done["revision"], written + done["changed"], done.get("next")
    return revision


def _get(operations: Operations, target: str, timeout: float | None) -> Steps[Any]:
    return attempts(operations.nodes, Call(Request("GET", target), document, timeout=timeout), operations.timeout)


def _version_of(row: Mapping[str, Any]) -> Version:
    time = datetime.fromisoformat(row["time"].replace("Z", "+00:00")) if "time" in row else None
    return Version(
        row["revision"], field_of(row, "value") if row["type"] == "put" else None, time, row.get("writer", "")
    )


def _key_of(row: Mapping[str, Any]) -> str:
    return field_of(row, "key").decode("utf-8", "surrogateescape")


def _value_in(row: Mapping[str, Any], name: str) -> bytes | None:
    return field_of(row[name], "value") if name in row else None
