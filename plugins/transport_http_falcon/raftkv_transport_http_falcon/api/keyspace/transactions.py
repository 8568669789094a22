"""`POST /v1/txn`: executes one list of operations if all conditions hold, else another; atomically.

    {"compare": [{"key": "a", "target": "mod_revision", "operator": "=", "value": 7}],
     "then":    [{"op": "put", "key": "a", "value": "x"}, {"op": "delete", "key": "b", "end": "c"}],
     "else":    [{"op": "get", "key": "a"}]}

In JSON, `key`, `end` and `value` may be given as base64 in `…_base64` instead; in msgpack they are binary or text.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from operator import itemgetter
from typing import Any, Final, NamedTuple

from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.commands import Compare, LeaseIdGenerator, Operation, Operator, Target, decode_record
from raftkv_core.limits import TXN_OPERATIONS_MAX
from raftkv_core.values import raise_for_status
from raftkv_server.frontend.requests import only_reads
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.keyspace.leases import lease_id, read_lease
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.parameters import TTL_S_MAX
from raftkv_transport_http_falcon.api.messages.request_bodies import read_document
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import (
    CONTENT_TYPE,
    JSON,
    MSGPACK,
    respond,
    row_of,
    wants_msgpack,
)
from raftkv_transport_http_falcon.api.route_decorators import document, writes
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["CheckResource", "TransactionResource", "put_of_row"]

_TARGETS: Final = {
    "create_revision": Target.CREATE,
    "mod_revision": Target.MOD,
    "version": Target.VERSION,
    "value": Target.VALUE,
    "lease": Target.LEASE,
}
_OPERATORS: Final = {
    "=": Operator.EQUAL,
    "!=": Operator.NOT_EQUAL,
    "<": Operator.LESS,
    ">": Operator.GREATER,
}
_ETCD_FIELDS: Final = {"if": "compare", "success": "then", "failure": "else", "range_end": "end"}
"""Maps etcd's field names to RaftKV's, for suggestions in error messages."""
_PLAIN_PUT_FIELDS: Final = ("op", "key", "value")
_PUT: Final = int(commands.Op.PUT)
_MOD: Final = int(Target.MOD)
_PUT_RESULT: Final = {"op": "put"}
_ROW_NUMBERS: Final = frozenset({"create_revision", "mod_revision", "version"})


class TransactionResource(Resource):
    """`POST /v1/txn`: execute a transaction."""

    @writes(
        "[carry out a transaction](#transactions)",
        document(schemas.Transacted, "Raftkv-Revision"),
        *("timeout_s", "Idempotency-Key"),
        body={JSON: schemas.Transaction, MSGPACK: None},
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        """Execute the transaction in the body, as a read if it writes nothing, and respond with its results."""
        timeout_s = req.timeout_s
        binary = wants_msgpack(req)
        command, then, otherwise, is_strict = await _read_transaction(req)
        # Only the state machine can evaluate a strict transaction, even if it writes nothing.
        if only_reads(command) and not is_strict:
            outcome = raise_for_status(await req.store.query(command, timeout_s=timeout_s))
        else:
            outcome = await req.propose(command, timeout_s=timeout_s)

        answer: dict[str, Any] = {"revision": outcome.revision}
        if outcome.replayed:
            answer["replayed"] = True

        # A retry with the same idempotency key is replayed, but without the results if they were too large to keep.
        if outcome.payload is not None:
            succeeded, results = outcome.payload
            answer["succeeded"] = bool(succeeded)
            executed = then if succeeded else otherwise
            answer["results"] = [
                _result(operation, result, binary=binary) for operation, result in zip(executed, results, strict=True)
            ]

        resp.set_header("raftkv-revision", str(outcome.revision))
        await respond_with(req, resp, outcome.payload, lambda: answer)


class CheckResource(Resource):
    """`POST /v1/check`: dry-run a transaction against the write-check plugins, without writing."""

    @writes(
        "run the [write checks](../extend/plugins.md#a-write-check) on a transaction, and write nothing",
        document(schemas.Checked),
        "timeout_s",
        body={JSON: schemas.Transaction, MSGPACK: None},
        right="read",
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        command = (await _read_transaction(req)).command
        respond(req, resp, {"checks": await req.store.preview(command, timeout_s=req.timeout_s)})


class _Transaction(NamedTuple):
    command: bytes
    then: Sequence[Operation]
    otherwise: Sequence[Operation]
    is_strict: bool
    """Whether its conditions on `mod_revision` also see deleted keys."""


async def _read_transaction(req: Request) -> _Transaction:
    """Parse the request body, and encode it as a command."""
    table = _FieldReader(await read_document(req), "the transaction")
    new_lease_id = req.lease_ids()
    compares = [
        _compare(_FieldReader(entry, f"compare[{number}]")) for number, entry in enumerate(table.entries("compare"))
    ]
    then = _operations(table, "then", new_lease_id)
    otherwise = _operations(table, "else", new_lease_id)
    table.close()
    is_strict = _needs_strict_transaction(compares)
    idempotency_key = req.fields.get(b"idempotency-key")
    command = commands.txn(compares, then, otherwise, idempotency_key=idempotency_key, is_strict=is_strict)
    return _Transaction(command, then, otherwise, is_strict)


def _needs_strict_transaction(compares: Sequence[Compare]) -> bool:
    """Return whether a condition on the `mod_revision` of a range must see deleted keys. Raises Problem 400.

    A strict transaction applies all such conditions to deletions and to the compacted revision too. That is right
    for "unchanged since", but would silently change the meaning of any other condition on `mod_revision`.
    """
    on_revisions = [(operator, bool(end)) for _key, target, operator, _operand, *end in compares if target == _MOD]
    if not any(is_range for _operator, is_range in on_revisions):
        return False
    if not all(is_range for _operator, is_range in on_revisions):
        raise Problem(
            400,
            "malformed_body",
            "a transaction cannot compare the mod_revision of both a range and a single key; compare that key's "
            "version and create_revision instead",
        )
    if any(operator != Operator.LESS for operator, _is_range in on_revisions):
        raise Problem(400, "malformed_body", "the mod_revision of a range can be compared only with <")
    return True


class _FieldReader:
    """Reads and validates one object of the request body, field by field. `close` rejects unknown fields."""

    def __init__(self, fields: Any, what: str) -> None:
        if not isinstance(fields, dict) or not all(isinstance(name, str) for name in fields):
            raise Problem(400, "malformed_body", f"{what} must be a map with text keys")
        self._unread_fields = dict(fields)
        self._known_fields: list[str] = []
        self._what = what

    def close(self) -> None:
        if self._unread_fields:
            fields = ", ".join(self._known_fields)
            name = next(iter(self._unread_fields))
            detail = f"{self._what} has no field {name[:40]!r}; its fields are {fields}"
            meant = get_close_matches(_ETCD_FIELDS.get(name, name[:40]), self._known_fields, n=1)
            raise Problem(400, "malformed_body", f"{detail}. Did you mean {meant[0]!r}?" if meant else detail)

    def _take(self, name: str, default: Any = None) -> Any:
        self._known_fields.append(name)
        return self._unread_fields.pop(name, default)

    def word(self, name: str, choices: Mapping[str, Any]) -> Any:
        word = self._take(name, None)
        if not isinstance(word, str) or word not in choices:
            raise self._field_error(name, f"one of {', '.join(choices)}")
        return choices[word]

    def number(self, name: str, default: int | None = None, *, minimum: int = 0, is_lease: bool = False) -> int:
        """Read a 64-bit integer field; with `is_lease`, also accept a lease id in hexadecimal."""
        number = self._take(name, default)
        if is_lease and isinstance(number, str):
            return read_lease(number)
        if isinstance(number, bool) or not isinstance(number, int) or not minimum <= number < 1 << 63:
            lowest = "-2^63" if minimum else "0"
            raise self._field_error(name, f"an integer from {lowest} to 2^63 - 1")
        return number

    def milliseconds(self, name: str) -> int:
        """Read a field given in seconds and return it in milliseconds; 0 if it is absent."""
        is_given = name in self._unread_fields
        seconds = self._take(name)
        if not is_given:
            return 0
        if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not 0 < seconds <= TTL_S_MAX:
            raise self._field_error(name, f"seconds, above 0 and up to {TTL_S_MAX:,}")
        return math.ceil(seconds * 1_000)

    def text(self, name: str) -> str | None:
        text = self._take(name, None)
        if text is not None and not isinstance(text, str):
            raise self._field_error(name, "text")
        return text

    def octets(self, name: str) -> bytes:
        octets = self.optional_octets(name)
        if octets is None:
            raise self._field_error(name, f"text, or {name}_base64")
        return octets

    def optional_octets(self, name: str) -> bytes | None:
        """Read bytes from either the field `name` or `name_base64`; None if both are absent."""
        plain = self._take(name, None)
        encoded = self._take(f"{name}_base64", None)
        if plain is None and encoded is None:
            return None
        if encoded is None and isinstance(plain, (str, bytes)):
            return plain.encode() if isinstance(plain, str) else plain
        if plain is None and isinstance(encoded, str):
            try:
                return base64.b64decode(encoded, validate=True)
            except ValueError:
                raise self._field_error(f"{name}_base64", "base64") from None
        raise self._field_error(name, f"text, or {name}_base64, but not both")

    def entries(self, name: str) -> list[Any]:
        entries = self._take(name, [])
        if not isinstance(entries, list):
            raise self._field_error(name, "a list")
        # Check the count first, so that an oversized list is never decoded.
        if len(entries) > TXN_OPERATIONS_MAX:
            detail = f"{self._what}: {name} has {len(entries)} entries; at most {TXN_OPERATIONS_MAX} are allowed"
            raise Problem(413, "txn_too_large", detail)
        return entries

    def _field_error(self, name: str, expected: str) -> Problem:
        return Problem(400, "malformed_body", f"{self._what}: {name} must be {expected}")


def _compare(table: _FieldReader) -> Compare:
    target = table.word("target", _TARGETS)
    operator = table.word("operator", _OPERATORS)
    operand = (
        table.octets("value") if target is Target.VALUE else table.number("value", is_lease=target is Target.LEASE)
    )
    compare = commands.compare(table.octets("key"), target, operator, operand, end=table.optional_octets("end"))
    table.close()
    return compare


def _put(table: _FieldReader, new_lease_id: LeaseIdGenerator) -> Operation:
    """Build a put operation from the fields of a request's object."""
    content_type = table.text("content_type")
    lease, ttl_ms = _lease(table, new_lease_id)
    return commands.op_put(
        table.octets("key"),
        table.octets("value"),
        lease=lease,
        ttl_ms=ttl_ms,
        attributes={CONTENT_TYPE: content_type} if content_type else None,
    )


def _lease(table: _FieldReader, new_lease_id: LeaseIdGenerator) -> tuple[int, int]:
    """Return a put's (lease id, TTL in ms): a new lease for `ttl_s`, or else the given `lease` and 0."""
    lease = table.text("lease")
    ttl_ms = table.milliseconds("ttl_s")
    if lease is not None and ttl_ms:
        raise Problem(400, "malformed_body", "give either lease or ttl_s, not both")
    if ttl_ms:
        return new_lease_id(), ttl_ms
    return (0 if lease is None else read_lease(lease)), 0


def _add(table: _FieldReader, _new_lease_id: LeaseIdGenerator) -> Operation:
    return commands.op_add(table.octets("key"), table.number("delta", 1, minimum=-(1 << 63)))


def put_of_row(row: Any, what: str) -> Operation:
    """Convert a row of a list or an export to a put. Its revisions and writer are ignored. Raises Problem 400."""
    table = _FieldReader(row, what)
    for name in _ROW_NUMBERS & row.keys():
        table.number(name, 0)
    table.text("writer")
    operation = _put(table, LeaseIdGenerator())
    table.close()
    return operation


def _delete(table: _FieldReader, _new_lease_id: LeaseIdGenerator) -> Operation:
    return commands.op_delete(table.octets("key"), table.optional_octets("end"))


def _get(table: _FieldReader, _new_lease_id: LeaseIdGenerator) -> Operation:
    return commands.op_get(table.octets("key"), table.optional_octets("end"), limit=table.number("limit", 0))


_OPERATIONS: Final[Mapping[str, Callable[[_FieldReader, LeaseIdGenerator], Operation]]] = {
    "put": _put,
    "add": _add,
    "delete": _delete,
    "get": _get,
}


def _operations(table: _FieldReader, name: str, new_lease_id: LeaseIdGenerator) -> list[Operation]:
    entries = table.entries(name)
    return _plain_puts(entries) or [
        _operation(_FieldReader(entry, f"{name}[{number}]"), new_lease_id) for number, entry in enumerate(entries)
    ]


def _plain_puts(entries: Sequence[Any]) -> list[Operation] | None:
    """Decode a list in which every entry is exactly `{"op": "put", "key": …, "value": …}`, as a fast path.

    Returns None for any other list, valid or not, which the ten times slower general decoder then handles.
    """
    all_are_dicts = set(map(type, entries)) == {dict}
    if not all_are_dicts or set(map(len, entries)) != {len(_PLAIN_PUT_FIELDS)}:
        return None
    try:
        ops, given_keys, given_values = zip(*map(itemgetter(*_PLAIN_PUT_FIELDS), entries), strict=True)
    except KeyError:
        return None

    keys = [key.encode() if type(key) is str else key for key in given_keys]
    values = [value.encode() if type(value) is str else value for value in given_values]
    all_are_puts = ops.count("put") == len(ops)
    all_are_bytes = {*map(type, keys), *map(type, values)} == {bytes}
    return commands.op_puts(keys, values) if all_are_puts and all_are_bytes else None


def _operation(table: _FieldReader, new_lease_id: LeaseIdGenerator) -> Operation:
    operation = table.word("op", _OPERATIONS)(table, new_lease_id)
    table.close()
    return operation  # type: ignore[no-any-return]  # `word` returns Any


def _result(operation: Operation, result: Any, *, binary: bool) -> dict[str, Any]:
    """Convert the state machine's result of one operation to its entry in the response."""
    op = operation[0]
    if op == _PUT:
        return _PUT_RESULT

    if op == commands.Op.PUT_LEASED:
        _op, _key, _value, lease, *_ = operation
        return {"op": "put", "lease": lease_id(lease)}

    if op == commands.Op.ADD:
        return {"op": "add", "value": result}
    if op == commands.Op.DELETE:
        deleted_count = result[0]
        return {"op": "delete", "deleted": deleted_count}
    return {"op": "get", "rows": [row_of(key, decode_record(row), binary=binary) for key, row in result]}
