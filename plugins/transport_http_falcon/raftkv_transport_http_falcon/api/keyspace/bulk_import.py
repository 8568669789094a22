"""`POST /v1/import`: sets many keys from NDJSON, one per line, in a body of any length.

    {"key":"a","value":"1"}
    {"key_base64":"/w==","value_base64":"AP8=","content_type":"image/png"}

Lines are written while the body arrives, in transactions of bounded size, one after the other. So the client sends no
faster than the store writes, and an error can say exactly which lines are written. Rows of lists and exports can be
imported unchanged.
"""

from __future__ import annotations

import asyncio
import re
from codecs import BOM_UTF8
from collections import Counter
from collections.abc import AsyncIterator
from itertools import chain
from typing import Any, Final

import msgspec
from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.commands import Operation, decode_record
from raftkv_core.errors import RequestError
from raftkv_core.limits import COMMAND_BYTES_MAX, TXN_OPERATIONS_MAX
from raftkv_core.values import raise_for_status
from raftkv_server.auth import LimitedStore
from raftkv_transport_http_falcon.api.handler_context import Resource, Service
from raftkv_transport_http_falcon.api.keyspace.transactions import put_of_row
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.request_bodies import decode_json
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import CONTENT_TYPE, NDJSON, respond
from raftkv_transport_http_falcon.api.route_decorators import document, writes
from raftkv_transport_http_falcon.connections.streamed_body import STREAMED_BODY, StreamedBody, WholeBody
from raftkv_transport_http_falcon.problems import Problem, from_error

__all__ = ["ImportResource"]

_BATCH_PUTS: Final = 256
"""Puts per transaction: few enough to delay other clients no longer than one large value does."""
_BATCH_BYTES: Final = 256 << 10
"""Buffered input size at which a transaction is sent."""
_IMPORTS_MAX: Final = 8
"""Concurrent imports in one worker; each takes a few MiB."""
_LIMITED_IMPORTS_MAX: Final = 2
"""Concurrent imports per rate-limited user. These may wait a long time, so they must not use other users' slots."""
_ETCD_ORDER: Final = ("key", "create_revision", "mod_revision", "version")
"""The first fields of etcd's rows. Ours have the same names, but the value comes second."""
_BASE64: Final = re.compile(r"[A-Za-z0-9+/]+={0,2}")

assert _BATCH_PUTS <= TXN_OPERATIONS_MAX


class _Leased:
    """Marks an input line whose key has a lease.

    Imports skip such keys: the client that renews the lease owns them, and sets them again.
    """


class ImportResource(Resource):
    """`POST /v1/import`: bulk-load keys. Each worker has one instance, which counts its running imports."""

    def __init__(self, service: Service) -> None:
        super().__init__(service)
        self._running: Counter[str] = Counter()

    @writes(
        "import an export's lines",
        document(schemas.Written, "Raftkv-Revision"),
        *("timeout_s", "Raftkv-Only-Changes"),
        body={NDJSON: None},
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        """Import the body. Raises Problem with `line` and `written`."""
        if req.text_field(b"content-type").partition(";")[0].strip().lower() != NDJSON:
            raise Problem(415, "content_type", f"Content-Type must be {NDJSON}, with one key per line")
        req.check_encoding()
        if b"idempotency-key" in req.fields:
            detail = "an import takes no Idempotency-Key; repeating it writes the same values again"
            raise Problem(400, "bad_precondition", detail)

        only_changes = req.fields.get(b"raftkv-only-changes")
        if only_changes not in (None, b"true"):
            raise Problem(400, "bad_parameter", "Raftkv-Only-Changes must be true, or be left out")

        timeout_s = req.timeout_s
        # Each rate-limited user has its own slots. All others share the slots named "".
        name, most = (req.store.name, _LIMITED_IMPORTS_MAX) if req.store.is_limited else ("", _IMPORTS_MAX)
        if self._running[name] >= most:
            raise Problem(429, "overloaded", f"{most} imports are already running here; try again", retryable=True)

        self._running[name] += 1
        try:
            load = _Import(req.store, timeout_s, only_changes=bool(only_changes))
            body = req.scope.get(STREAMED_BODY) or WholeBody(req.body())
            await load.run(_puts(body, self._service.settings.body_bytes_max))
        finally:
            self._running -= Counter([name])  # also drops the name when its count reaches 0

        if not load.written:  # no write has given a revision, so read the current one
            await req.store.wait_for_rate("reads")
            _records, info = await req.store.get_many([])
            load.revision = info.revision

        resp.set_header("raftkv-revision", str(load.revision))
        others = {name: count for name, count in (("skipped", load.skipped), ("unchanged", load.unchanged)) if count}
        respond(req, resp, {"revision": load.revision, "written": load.written, **others})


class _Import:
    """Writes one import's lines in batches. After a failure, all lines before the reported one are written."""

    def __init__(self, store: LimitedStore, timeout_s: float | None, *, only_changes: bool) -> None:
        self.written = 0
        self.skipped = 0
        self.unchanged = 0
        self.revision = 0
        self._only_changes = only_changes
        self._store = store
        self._timeout_s = timeout_s
        self._waiting: list[tuple[int, Operation]] = []
        self._running: asyncio.Task[None] | None = None

    async def run(self, puts: AsyncIterator[tuple[int, int, Operation | _Leased | Problem]]) -> None:
        """Collect the parsed lines into batches, and write them. Raises Problem at the first line that fails."""
        waiting_bytes = 0
        async for line, line_bytes, put in puts:
            if isinstance(put, Problem):
                await self._finish()
                raise self._problem_at_line(put, line)

            if isinstance(put, _Leased):
                self.skipped += 1
                continue

            _op, key, *_ = put
            try:
                self._store.require("write", key)  # so that the error names this line, not its transaction
            except RequestError as error:
                await self._finish()
                raise self._problem_at_line(from_error(error), line) from None

            self._waiting.append((line, put))
            waiting_bytes += line_bytes
            if self._may_be_one_transaction(waiting_bytes):
                continue

            if len(self._waiting) >= _BATCH_PUTS or waiting_bytes >= _BATCH_BYTES:
                await self._begin(_BATCH_PUTS)
                waiting_bytes = 0

        await self._finish()

    def _may_be_one_transaction(self, size: int) -> bool:
        """Return whether to keep collecting lines: an import of only changes is atomic if it fits."""
        fits = len(self._waiting) <= TXN_OPERATIONS_MAX and size <= COMMAND_BYTES_MAX
        return self._only_changes and self._running is None and fits

    async def _begin(self, maximum: int) -> None:
        """Wait for the previous batch, then write the buffered lines in the background while reading continues."""
        if self._running is not None:
            await self._running
        waiting = self._waiting
        self._waiting = []
        self._running = asyncio.ensure_future(self._write(waiting, maximum))

    async def _finish(self) -> None:
        await self._begin(TXN_OPERATIONS_MAX)
        assert self._running is not None
        await self._running

    async def _write(self, waiting: list[tuple[int, Operation]], maximum: int) -> None:
        """Write up to `maximum` lines in each transaction, and fewer if the store refuses them as too large."""
        while waiting:
            part = waiting[:maximum]
            puts = [put for _line, put in part]
            try:
                if self._only_changes:
                    await self._store.wait_for_rate("reads")
                    puts = await self._changes(puts)
                if puts:
                    await self._store.wait_for_rate("writes")
                    outcome = await self._store.propose(commands.txn([], puts), timeout_s=self._timeout_s)
                    self.revision = raise_for_status(outcome).revision
            except RequestError as error:
                if error.code.endswith(("too_large", "check_refused")) and len(part) > 1:  # find the line
                    maximum = len(part) // 2
                    continue
                raise self._problem_at_line(from_error(error), part[0][0]) from error

            del waiting[:maximum]
            self.written += len(puts)
            self.unchanged += len(part) - len(puts)

    async def _changes(self, puts: list[Operation]) -> list[Operation]:
        """Return those of `puts` that would change the stored data.

        The keys are read with a read-only transaction, which unlike `get_many` limits the size of its result.
        """
        query = commands.txn([], [commands.op_get(key) for key in {key for _op, key, *_ in puts}])
        _succeeded, results = raise_for_status(await self._store.query(query, timeout_s=self._timeout_s)).payload
        current: dict[bytes, Operation] = {}  # each key's current state, as the put that would produce it
        for key, row in chain.from_iterable(results):
            record = decode_record(row)
            content_type = (record.attributes or {}).get(CONTENT_TYPE)
            attributes = {CONTENT_TYPE: content_type} if content_type else None
            if not record.lease:  # a put would detach the lease
                current[key] = commands.op_put(key, record.value, attributes=attributes)

        changes = []
        for put in puts:
            _op, key, *_ = put
            if current.get(key) != put:
                current[key] = put
                changes.append(put)

        return changes

    def _problem_at_line(self, problem: Problem, line: int) -> Problem:
        problem.detail = f"line {line}: {problem.detail}"
        problem.members |= {"line": line, "written": self.written}
        return problem


async def _puts(
    streamed_body: StreamedBody | WholeBody, line_bytes_max: int
) -> AsyncIterator[tuple[int, int, Operation | _Leased | Problem]]:
    """Parse the NDJSON body, yielding (line number, size, put) for each key. Stops after yielding a Problem."""
    number = 0
    rest = b""
    is_whole = False
    while not is_whole:
        try:
            part = await streamed_body.read()
        except Problem as problem:
            yield number + 1, 0, problem
            return

        is_whole = not part
        if is_whole:
            lines = [rest]
            rest = b""
        else:
            *lines, rest = (rest + part).split(b"\n")

        for line in lines:
            number += 1
            if number % _BATCH_PUTS == 0:
                await asyncio.sleep(0)  # lines without a put would otherwise block the event loop
            put = _put(line.removeprefix(BOM_UTF8))  # in any line, as files may have been joined
            if put is not None:
                yield number, len(line), put
            if isinstance(put, Problem):
                return

        if len(rest) > line_bytes_max:
            yield number + 1, 0, Problem(413, "line_too_large", f"a line must have at most {line_bytes_max} bytes")
            return


def _put(line: bytes) -> Operation | _Leased | Problem | None:
    """Decode a line. Returns None for an empty line and the end line of an export."""
    if not line or line.isspace():
        return None
    try:
        row = decode_json(line)
        fields = row if isinstance(row, dict) else {}
        if "error" in fields:
            raise Problem(400, "malformed_body", "the export is truncated at this line; export again")
        if "end" in fields:
            return None
        _check_text(fields)
        return _Leased() if "lease" in fields else put_of_row(row, "the row")
    except Problem as problem:
        return problem
    except RequestError as error:
        return from_error(error)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        return Problem(400, "malformed_body", f"the line is not valid JSON: {error}; send one JSON object per line")


def _check_text(fields: dict[str, Any]) -> None:
    """Raise Problem for common input mistakes: a base64 row from etcd, or an unquoted key or value."""
    if tuple(fields)[:4] == _ETCD_ORDER:
        key = fields["key"]
        if isinstance(key, str) and len(key) % 4 == 0 and _BASE64.fullmatch(key):
            detail = (
                "this is a row in etcd's format, whose key and value are base64; use `raftkv import --format etcd`, "
                "or rename them to key_base64 and value_base64"
            )
            raise Problem(400, "malformed_body", detail)

    for name in ("key", "value"):
        if not isinstance(fields.get(name), str | None):
            raise Problem(400, "malformed_body", f'{name} must be text; put it in quotes, as in "{name}":"5"')
