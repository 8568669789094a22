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
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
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
_SHARED_POOL: Final = ""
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
        self._slots_in_use: Counter[str] = Counter()

    @writes(
        "import keys from an export",
        document(schemas.Written, "Raftkv-Revision"),
        *("timeout_s", "Raftkv-Only-Changes"),
        body={NDJSON: None},
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        """Write the keys of an NDJSON body, and respond with how many were written, skipped and unchanged.

        Raises Problem with the failed `line` and the number of keys `written` before it.
        """
        _check_headers(req)
        only_changes = b"raftkv-only-changes" in req.fields
        timeout_s = req.timeout_s
        with self._import_slot(req.store):
            importer = _Import(req.store, timeout_s, only_changes=only_changes)
            body = req.scope.get(STREAMED_BODY) or WholeBody(req.body())
            await importer.run(_parse_lines(body, self._service.settings.body_bytes_max))

        if not importer.written:
            # No write has returned a revision, so an empty read provides the current one.
            await req.store.wait_for_rate("reads")
            _records, info = await req.store.get_many([])
            importer.revision = info.revision

        result = {"revision": importer.revision, "written": importer.written}
        if importer.skipped:
            result["skipped"] = importer.skipped
        if importer.unchanged:
            result["unchanged"] = importer.unchanged
        resp.set_header("raftkv-revision", str(importer.revision))
        respond(req, resp, result)

    @contextmanager
    def _import_slot(self, store: LimitedStore) -> Iterator[None]:
        """Hold one of this worker's slots for concurrent imports. Raises Problem 429 if none is free.

        Each rate-limited user has its own pool of slots. All other users share one pool.
        """
        pool = store.name if store.is_limited else _SHARED_POOL
        slots = _LIMITED_IMPORTS_MAX if store.is_limited else _IMPORTS_MAX
        if self._slots_in_use[pool] >= slots:
            raise Problem(429, "overloaded", f"{slots} imports are already running here; try again", retryable=True)

        self._slots_in_use[pool] += 1
        try:
            yield
        finally:
            # Subtracting a Counter also drops the pool when its count reaches 0.
            self._slots_in_use -= Counter([pool])


def _check_headers(req: Request) -> None:
    """Raise Problem if the request's headers are not valid for an import."""
    media_type = req.text_field(b"content-type").partition(";")[0].strip().lower()
    if media_type != NDJSON:
        raise Problem(415, "content_type", f"Content-Type must be {NDJSON}, with one key per line")
    req.check_encoding()
    if b"idempotency-key" in req.fields:
        detail = "an import takes no Idempotency-Key; repeating it writes the same values again"
        raise Problem(400, "bad_precondition", detail)
    if req.fields.get(b"raftkv-only-changes") not in (None, b"true"):
        raise Problem(400, "bad_parameter", "Raftkv-Only-Changes must be true, or be left out")


class _Import:
    """Writes one import's lines in batches. After a failure, all lines before the reported one are written.

    Lines collect in `_batch`, while `_write_task` writes the previous batch; it is None before the first one.
    """

    def __init__(self, store: LimitedStore, timeout_s: float | None, *, only_changes: bool) -> None:
        self.written = 0
        self.skipped = 0
        self.unchanged = 0
        self.revision = 0
        self._only_changes = only_changes
        self._store = store
        self._timeout_s = timeout_s
        self._batch: list[tuple[int, Operation]] = []
        self._write_task: asyncio.Task[None] | None = None

    async def run(self, lines: AsyncIterator[tuple[int, int, Operation | _Leased | Problem]]) -> None:
        """Write the parsed lines in batches. Raises Problem at the first bad line, after writing those before it."""
        batch_bytes = 0
        async for line_number, line_bytes, parsed in lines:
            if isinstance(parsed, Problem):
                await self._flush()
                raise self._problem_at_line(parsed, line_number)
            if isinstance(parsed, _Leased):
                # A leased key belongs to the client that renews the lease.
                self.skipped += 1
                continue

            _op, key, *_ = parsed
            try:
                # The store checks this too, but its error would not identify the line.
                self._store.require("write", key)
            except RequestError as error:
                await self._flush()
                raise self._problem_at_line(from_error(error), line_number) from None

            self._batch.append((line_number, parsed))
            batch_bytes += line_bytes
            is_batch_full = len(self._batch) >= _BATCH_PUTS or batch_bytes >= _BATCH_BYTES
            if is_batch_full and not self._is_collecting_atomic_import(batch_bytes):
                await self._start_writing_batch(_BATCH_PUTS)
                batch_bytes = 0

        await self._flush()

    def _is_collecting_atomic_import(self, size: int) -> bool:
        """Return whether to keep collecting lines: an import of only changes is atomic if it fits."""
        fits = len(self._batch) <= TXN_OPERATIONS_MAX and size <= COMMAND_BYTES_MAX
        return self._only_changes and self._write_task is None and fits

    async def _start_writing_batch(self, maximum: int) -> None:
        """Wait for the previous batch, then write the buffered lines in the background while reading continues."""
        if self._write_task is not None:
            await self._write_task
        waiting = self._batch
        self._batch = []
        self._write_task = asyncio.ensure_future(self._write(waiting, maximum))

    async def _flush(self) -> None:
        await self._start_writing_batch(TXN_OPERATIONS_MAX)
        assert self._write_task is not None
        await self._write_task

    async def _write(self, numbered_puts: list[tuple[int, Operation]], txn_puts_max: int) -> None:
        """Write (line number, put) pairs in transactions. Raises Problem with the first line that failed."""
        while numbered_puts:
            chunk = numbered_puts[:txn_puts_max]
            puts = [put for _line_number, put in chunk]
            try:
                if self._only_changes:
                    await self._store.wait_for_rate("reads")
                    puts = await self._drop_unchanged(puts)
                if puts:
                    await self._store.wait_for_rate("writes")
                    outcome = await self._store.propose(commands.txn([], puts), timeout_s=self._timeout_s)
                    self.revision = raise_for_status(outcome).revision
            except RequestError as error:
                smaller_chunk_may_pass = error.code.endswith(("too_large", "check_refused"))
                if smaller_chunk_may_pass and len(chunk) > 1:
                    # Halve the chunk until it is accepted, or only the offending line is left.
                    txn_puts_max = len(chunk) // 2
                    continue
                first_line_number, _put = chunk[0]
                raise self._problem_at_line(from_error(error), first_line_number) from error

            del numbered_puts[:txn_puts_max]
            self.written += len(puts)
            self.unchanged += len(chunk) - len(puts)

    async def _drop_unchanged(self, puts: list[Operation]) -> list[Operation]:
        """Return those of `puts` that would change the stored data, if they are applied in order."""
        current = await self._read_as_puts({key for _op, key, *_ in puts})
        changes = []
        for put in puts:
            _op, key, *_ = put
            if current.get(key) != put:
                current[key] = put
                changes.append(put)
        return changes

    async def _read_as_puts(self, keys: set[bytes]) -> dict[bytes, Operation]:
        """Return, for each existing key, the put that would leave it unchanged.

        Leased keys are left out, because any put of an import would detach the lease.
        """
        # Unlike `get_many`, a read-only transaction limits the size of its result.
        query = commands.txn([], [commands.op_get(key) for key in keys])
        _succeeded, results = raise_for_status(await self._store.query(query, timeout_s=self._timeout_s)).payload
        puts: dict[bytes, Operation] = {}
        for key, row in chain.from_iterable(results):
            record = decode_record(row)
            content_type = (record.attributes or {}).get(CONTENT_TYPE)
            attributes = {CONTENT_TYPE: content_type} if content_type else None
            if not record.lease:
                puts[key] = commands.op_put(key, record.value, attributes=attributes)
        return puts

    def _problem_at_line(self, problem: Problem, line: int) -> Problem:
        problem.detail = f"line {line}: {problem.detail}"
        problem.members |= {"line": line, "written": self.written}
        return problem


async def _parse_lines(
    body: StreamedBody | WholeBody, line_bytes_max: int
) -> AsyncIterator[tuple[int, int, Operation | _Leased | Problem]]:
    """Parse an NDJSON body as it arrives, yielding (line number, size, parsed line) for each line with a key.

    An error is yielded as a last Problem, not raised, so that the caller can first write the lines before it.
    """
    line_number = 0
    partial_line = b""
    is_at_end = False
    while not is_at_end:
        try:
            chunk = await body.read()
        except Problem as problem:
            yield line_number + 1, 0, problem
            return

        is_at_end = not chunk
        if is_at_end:
            lines = [partial_line]
            partial_line = b""
        else:
            *lines, partial_line = (partial_line + chunk).split(b"\n")

        for line in lines:
            line_number += 1
            if line_number % _BATCH_PUTS == 0:
                # A long run of lines without a put would otherwise block the event loop.
                await asyncio.sleep(0)
            # Any line may start with a byte order mark, as files may have been concatenated.
            parsed = _parse_line(line.removeprefix(BOM_UTF8))
            if parsed is not None:
                yield line_number, len(line), parsed
            if isinstance(parsed, Problem):
                return

        if len(partial_line) > line_bytes_max:
            too_large = Problem(413, "line_too_large", f"a line must have at most {line_bytes_max} bytes")
            yield line_number + 1, 0, too_large
            return


def _parse_line(line: bytes) -> Operation | _Leased | Problem | None:
    """Decode one line of an export into a put, into `_Leased` for a key with a lease, or into a Problem if invalid.

    Returns None for a blank line, and for the trailer that marks a complete export.
    """
    if not line or line.isspace():
        return None
    try:
        row = decode_json(line)
        fields = row if isinstance(row, dict) else {}
        is_trailer_of_failed_export = "error" in fields
        if is_trailer_of_failed_export:
            raise Problem(400, "malformed_body", "the export is truncated at this line; export again")
        is_trailer_of_complete_export = "end" in fields
        if is_trailer_of_complete_export:
            return None
        _reject_common_mistakes(fields)
        return _Leased() if "lease" in fields else put_of_row(row, "the row")
    except Problem as problem:
        return problem
    except RequestError as error:
        return from_error(error)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        return Problem(400, "malformed_body", f"the line is not valid JSON: {error}; send one JSON object per line")


def _reject_common_mistakes(fields: dict[str, Any]) -> None:
    """Raise Problem for common input mistakes: a base64 row from etcd, or an unquoted key or value."""
    has_etcd_field_order = tuple(fields)[: len(_ETCD_ORDER)] == _ETCD_ORDER
    if has_etcd_field_order:
        key = fields["key"]
        looks_like_base64 = isinstance(key, str) and len(key) % 4 == 0 and _BASE64.fullmatch(key)
        if looks_like_base64:
            detail = (
                "this is a row in etcd's format, whose key and value are base64; use `raftkv import --format etcd`, "
                "or rename them to key_base64 and value_base64"
            )
            raise Problem(400, "malformed_body", detail)

    for name in ("key", "value"):
        if not isinstance(fields.get(name), str | None):
            raise Problem(400, "malformed_body", f'{name} must be text; put it in quotes, as in "{name}":"5"')
