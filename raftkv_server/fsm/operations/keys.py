"""Applies puts, counters, deletes and gets, alone or as parts of a transaction."""

from __future__ import annotations

from typing import Any

from raftkv_core.commands.row_encoding import KEYS_END, decode_record, table_key, user_key
from raftkv_core.commands.typed import keys
from raftkv_core.limits import COMMAND_KEYS_MAX, COMMAND_REPLACED_BYTES_MAX
from raftkv_core.values import Status
from raftkv_server.fsm.context import ApplyContext
from raftkv_server.fsm.keys.counters import add_decimal
from raftkv_server.fsm.operations.handler_registry import applies
from raftkv_server.fsm.storage.buffer import CommandRefused


@applies(keys.Put)
def _put(context: ApplyContext, put: keys.Put) -> bytes | None:
    if put.lease:
        raise CommandRefused(Status.LEASE_NOT_FOUND, f"there is no lease {put.lease}")
    old = context.keys.set(put.key, put.value, 0, put.attributes)
    return _verify_previous(context, put.key, old) if put.want_previous else None


@applies(keys.PutLeased)
def _put_leased(context: ApplyContext, put: keys.PutLeased) -> bytes | None:
    lifetime = (put.ttl_ms, context.settings["tick_ms"]) if put.ttl_ms else None
    old = context.keys.set(put.key, put.value, put.lease, put.attributes, lifetime)
    return _verify_previous(context, put.key, old) if put.want_previous else None


def _verify_previous(context: ApplyContext, key: bytes, old: bytes | None) -> bytes | None:
    """Return the record that a put has replaced. Raises StorageDamaged if a corrupt key may have hidden one."""
    if old is None:
        context.buffer.txn.neighbors("kv", table_key(key))
    return old


@applies(keys.PutKeeping)
def _put_keeping(context: ApplyContext, put: keys.PutKeeping) -> bytes | None:
    """Write an existing key, and keep its value or its lease."""
    old = context.keys.get(put.key)
    if old is None:
        raise CommandRefused(Status.KEY_NOT_FOUND, "the key does not exist, so it has no value or lease to keep")

    record = decode_record(old)
    value = put.value
    attributes = None
    if value is None:
        value = record.value
        attributes = record.attributes
        context.keys.touched_bytes += len(value)

    context.keys.set(put.key, value, put.lease, attributes)
    return old if put.want_previous else None


@applies(keys.Add)
def _add(context: ApplyContext, add: keys.Add) -> int:
    value = b"0"
    attributes = None
    old = context.keys.get(add.key)
    if old is not None:
        record = decode_record(old)
        value = record.value
        attributes = record.attributes
    total = add_decimal(add.key, value, add.delta)
    context.keys.set(add.key, b"%d" % total, None, attributes)
    return total


@applies(keys.Delete)
def _delete(context: ApplyContext, delete: keys.Delete) -> Any:
    rows = _read_rows(context, delete.key, delete.end)
    for storage_key, row in rows:
        context.keys.count_toward_command_limit(len(row))
        context.keys.remove(storage_key, row)
    return [len(rows), [[user_key(storage_key), row] for storage_key, row in rows] if delete.want_previous else None]


@applies(keys.Get)
def _get(context: ApplyContext, get: keys.Get) -> Any:
    rows = _read_rows(context, get.key, get.end, get.limit or COMMAND_KEYS_MAX + 1)
    for _storage_key, row in rows:
        context.keys.count_toward_command_limit(len(row))
    return [[user_key(storage_key), row] for storage_key, row in rows]


def _read_rows(
    context: ApplyContext, start: bytes, end: bytes | None, limit: int = COMMAND_KEYS_MAX + 1
) -> list[tuple[bytes, bytes]]:
    """Return up to `limit` (storage key, encoded record) pairs of the range from `start` to `end`.

    An `end` of None means only the key `start`, and b"" means no upper bound. Raises CommandRefused as soon as a
    range exceeds the keys or bytes that one command may touch.
    """
    if end is None:
        record = context.buffer.get_or_verify_absence("kv", table_key(start))
        return [] if record is None else [(table_key(start), record)]

    rows: list[tuple[bytes, bytes]] = []
    touched_bytes = context.keys.touched_bytes
    stop = table_key(end) if end else KEYS_END
    for storage_key, row in context.buffer.scan("kv", table_key(start), stop):
        if len(rows) >= limit:
            break
        rows.append((storage_key, row))
        touched_bytes += len(row)
        if touched_bytes > COMMAND_REPLACED_BYTES_MAX or len(rows) > COMMAND_KEYS_MAX:
            raise CommandRefused(
                Status.TOO_LARGE,
                f"the range has more than {COMMAND_KEYS_MAX} keys or {COMMAND_REPLACED_BYTES_MAX} bytes; "
                "take it in parts",
            )

    return rows
