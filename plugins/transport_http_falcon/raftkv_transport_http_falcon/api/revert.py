"""`/v1/revert`: GET shows how the keys of a prefix differ from an older revision, and POST writes that state again.

Both work on one *part*, which is as much as one transaction can take; `next` leads to the following one. A part
depends only on the two revisions `to` and `revision`. So POST applies exactly what GET showed, and a retry builds the
same command.

Keys with leases are left alone, so their changes do not stop a revert: a heartbeat would otherwise defeat every one.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final
from urllib.parse import quote, urlencode

from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.commands import Operator, Status, Target
from raftkv_core.errors import Compacted
from raftkv_core.interfaces.transport import Record
from raftkv_core.limits import COMMAND_BYTES_MAX, KEY_BYTES_MAX, TXN_OPERATIONS_MAX
from raftkv_core.values import WRITER, Change, raise_for_status
from raftkv_server.frontend.requests import above_prefix
from raftkv_transport_http_falcon.api import schemas
from raftkv_transport_http_falcon.api.answers import key_row, respond, row_of, wants_msgpack
from raftkv_transport_http_falcon.api.description import document, reads, writes
from raftkv_transport_http_falcon.api.large import respond_with
from raftkv_transport_http_falcon.api.pages import read_page
from raftkv_transport_http_falcon.api.ranges import above
from raftkv_transport_http_falcon.api.requests import Request
from raftkv_transport_http_falcon.api.service import Resource
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["RevertResource"]

_PARAMETERS: Final = ("prefix", "to", "revision.shown", "start.part", "timeout_s")
_GUARDS_MAX: Final = TXN_OPERATIONS_MAX - 1
"""Keys with a compare of their own, besides the compare of the whole part."""
_ENCODING_BYTES: Final = 32
"""Upper limit for what a compare or an operation takes besides its key, value and attributes."""
_CHANGE_BYTES: Final = 44
"""What a change takes in the history, besides its key and what it replaces."""
_REPLACING_BYTES: Final = 110
"""Upper limit for what it takes more if the key exists, besides the value and the attributes."""
_HISTORY_STEP_BYTES: Final = 4 << 10
"""Amounts of history are rounded to this, or the room would show the sizes of other users' changes."""
_WRITTEN_BYTES_MAX: Final = COMMAND_BYTES_MAX - (_GUARDS_MAX + 4) * (KEY_BYTES_MAX + _ENCODING_BYTES)
"""Leaves room for the compares of single keys. A store with long keys or large values needs none of them, because it
has strict transactions, so one large value fits although it exceeds this."""
_REPLACED_BYTES_MAX: Final = 8 << 20
_EXAMINED_KEYS_MAX: Final = 20_000
_EXAMINED_BYTES_MAX: Final = 128 << 20
"""A part also ends after this much, however little differs, because its transaction examines all of it."""
_STRICT_FORMAT: Final = 5
_PAGE_ROWS: Final = 500
_PAGE_BYTES: Final = 1 << 20


@dataclass
class _Part:
    """The keys with start <= key < end, as they were at `to` and as they are at `revision`."""

    prefix: bytes
    to: int
    revision: int
    start: bytes
    end: bytes | None
    more: bool = False
    changes: list[tuple[bytes, Record | None, Record | None]] = field(default_factory=list)
    """Each key that differs, with its current record and its old one."""
    leased: list[bytes] = field(default_factory=list)
    """Keys that differ, but have or had a lease."""
    untouched: list[tuple[bytes, int]] = field(default_factory=list)
    """The first other keys without a lease, with their revisions."""
    gaps: list[tuple[bytes, bytes | None]] = field(default_factory=list)
    """Ranges that no compare may cover: each run of keys with leases, up to the keys before and after it."""
    room: tuple[int, int] = (0, 0)
    """The revisions and bytes that the history can take before it loses `to`."""

    def link(self, revision: int) -> dict[str, str]:
        """Return the field `next`, unless this is the last part."""
        query = {"prefix": self.prefix, "to": self.to, "revision": revision, "start": self.end}
        return {"next": "/v1/revert?" + urlencode(query, quote_via=quote)} if self.more else {}


class RevertResource(Resource):
    """GET, HEAD and POST."""

    @reads("[show what a revert would change](#revert)", document(schemas.Difference), *_PARAMETERS)
    async def on_get(self, req: Request, resp: Response) -> None:
        binary = wants_msgpack(req)
        part = await _read_part(req)

        def describe() -> dict[str, Any]:
            changes = [
                key_row(key, binary=binary)
                | {name: row_of(key, each, binary=binary) for name, each in (("current", now), ("old", old)) if each}
                for key, now, old in part.changes
            ]
            leased = [key_row(key, binary=binary) for key in part.leased]
            needed_bytes = sum(
                _CHANGE_BYTES + len(key) + (_REPLACING_BYTES + _size(now) if now else 0)
                for key, now, _old in part.changes
            )
            needed_bytes += -needed_bytes % _HISTORY_STEP_BYTES
            room_revisions, room_bytes = part.room
            return {
                "revision": part.revision,
                "changes": changes,
                "leased": leased,
                "history_needed": {"revisions": min(1, len(changes)), "bytes": needed_bytes},
                "history_room": {"revisions": room_revisions, "bytes": room_bytes - room_bytes % _HISTORY_STEP_BYTES},
                **part.link(part.revision),
            }

        await respond_with(req, resp, part.changes, describe)

    on_head = on_get

    @writes(
        "[write an older state again](#revert)",
        document(schemas.Reverted, "Raftkv-Revision"),
        *(*_PARAMETERS, "Idempotency-Key"),
        errors={410, 412},
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        wants_msgpack(req)  # raises 406 before anything is written
        query = req.query()
        start, end = _prefix_range(req)
        req.store.require_range("write", start, end)
        if "revision" not in query:
            raise Problem(400, "bad_parameter", "give the revision of the difference that GET showed: revision=…")
        timeout_s, idempotency_key = query.seconds("timeout_s"), req.fields.get(b"idempotency-key")
        try:
            part = await _read_part(req)
        except Problem as problem:  # an earlier attempt may itself have pushed `to` out of the history
            if problem.code == "compacted" and await _is_retry(req, idempotency_key, timeout_s):
                raise _forgotten() from None
            raise
        unchanged_until, changed_key = await _find_change(req, part, end)
        if changed_key is not None and not await _is_retry(req, idempotency_key, timeout_s):
            raise _changed(part, f"the key {changed_key.decode(errors='backslashreplace')!r}")
        is_strict = (await req.store.status())["format"] >= _STRICT_FORMAT  # only an admin may raise the format
        command = await asyncio.to_thread(_transaction, part, idempotency_key, is_strict=is_strict)
        outcome = await req.propose(command, timeout_s=timeout_s)
        if outcome.payload is None:
            raise _forgotten()
        if not outcome.payload[0]:
            raise _changed(part, "a key with this prefix")
        resp.set_header("raftkv-revision", str(outcome.revision))
        answer = {"revision": outcome.revision, "changed": len(part.changes), "leased": len(part.leased)}
        respond(req, resp, {**answer, **part.link(unchanged_until)})


def _prefix_range(req: Request) -> tuple[bytes, bytes | None]:
    prefix = req.query().get("prefix")
    if prefix is None:
        raise Problem(400, "bad_parameter", "give the keys to revert: prefix=…; an empty prefix means all keys")
    commands.check_range(prefix, b"")
    return prefix, above_prefix(prefix)


async def _read_part(req: Request) -> _Part:
    """Read the part that the query names. Raises Problem 400, RequestError."""
    query = req.query()
    prefix, end = _prefix_range(req)
    req.store.require_range("read", prefix, end)
    to, revision, start = query.number("to"), query.number("revision"), query.get("start") or prefix
    if to is None:
        raise Problem(400, "bad_parameter", "give the revision to go back to: to=…; /v1/revision finds it for a time")
    if not start.startswith(prefix):
        raise Problem(400, "bad_parameter", "start must begin with the prefix; follow the link in `next`")
    timeout_s = query.seconds("timeout_s")
    newest = (await req.store.range(start, end, limit=0, timeout_s=timeout_s)).info.revision
    part = _Part(prefix, to, newest if revision is None else revision, start, end)
    if not to <= part.revision <= newest:
        detail = f"revision {max(to, part.revision)} is in the future; the newest is {min(newest, part.revision)}"
        raise Problem(400, "future_revision", detail)
    try:
        await _compare(part, _Rows(req, part, part.revision, timeout_s), _Rows(req, part, to, timeout_s))
        part.room = await req.store.history_room(to, timeout_s=timeout_s)
    except Compacted as error:
        raise Problem(410, "compacted", f"{error}. Older data is only in backups") from None
    return part


class _Rows:
    """The rows from the start of a part on, as of one revision."""

    def __init__(self, req: Request, part: _Part, revision: int, timeout_s: float | None) -> None:
        self._read = req.store.range
        self._start: bytes | None = part.start
        self._end = part.end
        self._options: dict[str, Any] = {"level": "stale", "revision": revision, "timeout_s": timeout_s}
        self._rows: deque[tuple[bytes, Record]] = deque()

    async def next_key(self) -> bytes | None:
        """Return the first key that was not taken yet; None at the end."""
        if not self._rows and self._start is not None:
            page = await read_page(
                self._read, self._start, self._end, limit=_PAGE_ROWS, bytes_max=_PAGE_BYTES, **self._options
            )
            self._rows.extend(page.rows)
            self._start = above(page.rows[-1][0]) if page.more else None
        return self._rows[0][0] if self._rows else None

    def take(self, key: bytes) -> Record | None:
        return self._rows.popleft()[1] if self._rows and self._rows[0][0] == key else None


async def _compare(part: _Part, current: _Rows, older: _Rows) -> None:
    """Fill a part with differences, and end it before the first key that does not fit."""
    examined = examined_bytes = written_bytes = replaced_bytes = 0
    gap_start, is_in_gap = part.start, False
    while keys := [key for key in (await current.next_key(), await older.next_key()) if key is not None]:
        key = min(keys)
        now, old = current.take(key), older.take(key)
        differs, is_leased = _content(now) != _content(old), any(record and record.lease for record in (now, old))
        is_changed = differs and not is_leased
        examined += 1
        examined_bytes += _size(now) + _size(old)
        if is_changed:  # the room that is left for compares is that of short keys
            written_bytes += len(key) + max(0, len(key) - KEY_BYTES_MAX) + _size(old) + _ENCODING_BYTES
            replaced_bytes += _size(now)
        if (
            len(part.changes) + is_changed > _GUARDS_MAX
            or (is_changed and part.changes and written_bytes > _WRITTEN_BYTES_MAX)
            or replaced_bytes > _REPLACED_BYTES_MAX
            or examined > _EXAMINED_KEYS_MAX
            or examined_bytes > _EXAMINED_BYTES_MAX
        ):
            part.end, part.more = key, True
            break
        if is_leased:
            part.leased += [key] * differs
        else:
            part.gaps += [(gap_start, key)] * is_in_gap
            gap_start = key + b"\0"
            if is_changed:
                part.changes.append((key, now, old))
            elif now is not None and len(part.untouched) < _GUARDS_MAX:
                part.untouched.append((key, now.mod_revision))
        is_in_gap = is_leased
    part.gaps += [(gap_start, part.end)] * is_in_gap


def _content(record: Record | None) -> tuple[bytes, Mapping[str, str]] | None:
    return None if record is None else (record.value, _attributes(record))


def _attributes(record: Record) -> dict[str, str]:
    """Return the attributes without the writer: whoever reverts a key is its new writer."""
    return {name: text for name, text in (record.attributes or {}).items() if name != WRITER}


def _size(record: Record | None) -> int:
    if record is None:
        return 0
    attributes = (record.attributes or {}).items()
    return len(record.value) + sum(len(f"{name}{text}".encode()) + 6 for name, text in attributes)


async def _find_change(req: Request, part: _Part, end: bytes | None) -> tuple[int, bytes | None]:
    """Return the newest revision and None if nothing that matters has changed in this part or a later one; otherwise
    the part's revision and a key that changed."""
    revision = part.revision
    newest = (await req.store.range(part.start, end, limit=0)).info.revision
    while revision < newest:
        changes, revision = await req.store.changes(revision, start=part.start, end=end, limit=_PAGE_ROWS)
        for change in changes:
            if not await _is_left_alone(req, change, part.to):
                return part.revision, change.key
    return revision, None


async def _is_left_alone(req: Request, change: Change, to: int) -> bool:
    """Return whether a lease keeps the revert from a key both before a change and after it."""
    records = [record for record in (change.previous, change.record) if record is not None]
    if not all(record.lease for record in records):
        return False
    if change.previous and change.record:
        return True
    old, _info = await req.store.get(change.key, level="stale", revision=to)  # it would replace the missing key
    return old is None or bool(old.lease)


async def _is_retry(req: Request, idempotency_key: bytes | None, timeout_s: float | None) -> bool:
    """Return whether an earlier attempt was applied, which then is the change that was found. If not, this uses up
    the key, so that none is applied later."""
    if idempotency_key is None:
        return False
    outcome = await req.store.propose(commands.txn([], [], idempotency_key=idempotency_key), timeout_s=timeout_s)
    if outcome.status == Status.IDEMPOTENCY_MISMATCH:
        return True
    raise_for_status(outcome)
    return False


def _transaction(part: _Part, idempotency_key: bytes | None, *, is_strict: bool) -> bytes:
    """Build the command. Its compares catch what happens after `_find_change`: those of ranges find new and changed
    keys, and in a strict transaction deleted ones. Otherwise compares of single keys must find those.

    Between gaps there may be more ranges than fit. So each key that is written then has a compare of its own."""

    def compare_key(key: bytes, mod: int) -> commands.Compare:
        if is_strict:
            return commands.compare(key, Target.MOD, Operator.LESS, part.revision + 1)
        return commands.compare(key, Target.MOD, Operator.EQUAL, mod)

    if part.gaps:
        guarded = [(key, now.mod_revision if now else 0) for key, now, _old in part.changes]
    else:
        guarded = [(key, now.mod_revision) for key, now, _old in part.changes if now is not None and not is_strict]
    ranges = _ranges_between_gaps(part, [] if is_strict else part.untouched)[: TXN_OPERATIONS_MAX - len(guarded)]
    guarded += [] if is_strict else part.untouched[: TXN_OPERATIONS_MAX - len(guarded) - len(ranges)]
    compares = [compare_key(key, mod) for key, mod in guarded]
    compares += [
        commands.compare(start or b"\0", Target.MOD, Operator.LESS, part.revision + 1, end=end or b"")
        for start, end in ranges
    ]
    operations = [
        commands.op_delete(key) if old is None else commands.op_put(key, old.value, attributes=_attributes(old))
        for key, _now, old in part.changes
    ]
    return commands.txn(compares, operations, idempotency_key=idempotency_key, is_strict=is_strict)


def _ranges_between_gaps(part: _Part, untouched: list[tuple[bytes, int]]) -> list[tuple[bytes, bytes | None]]:
    """Return the ranges of a part that are in no gap, as far as they fit into a command that compares `untouched`."""
    if not part.gaps:
        return [(part.start, part.end)]
    left_bytes = COMMAND_BYTES_MAX - 2 * KEY_BYTES_MAX - sum(len(key) + _ENCODING_BYTES for key, _mod in untouched)
    left_bytes -= sum(2 * (len(key) + _ENCODING_BYTES) + _size(old) for key, _now, old in part.changes)
    bounds = [part.start, *chain.from_iterable(part.gaps), part.end]
    ranges = []
    for start, end in zip(bounds[::2], bounds[1::2], strict=True):
        if start is not None and start != end:
            if (left_bytes := left_bytes - len(start) - len(end or b"") - _ENCODING_BYTES) < 0:
                break
            ranges.append((start, end))
    return ranges


def _forgotten() -> Problem:
    detail = "an earlier attempt was applied, but its result is lost; look at the keys"
    return Problem(504, "outcome_forgotten", detail, outcome="unknown")


def _changed(part: _Part, what: str) -> Problem:
    detail = f"{what} was changed after revision {part.revision}; look at the difference again"
    return Problem(412, "precondition_failed", detail)
