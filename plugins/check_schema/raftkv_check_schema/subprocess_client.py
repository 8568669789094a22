"""Runs JSON Schema validation in a subprocess (`validation.py`), started on first use; see README.md."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from collections import deque
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv_check_schema import validation

__all__ = ["Validator"]

_BATCH_BYTES: Final = 32 << 10
_BATCH_REQUESTS: Final = 16
"""The most requests of one user to send before serving the next user."""
_ERRORS_BY_EXIT_STATUS: Final = {
    -signal.SIGPROF: f"checking it takes more than {validation.LIMIT_S:g} s; make the value or the schema simpler",
    -signal.SIGABRT: "checking it takes too much memory; make the value or the schema simpler",
    -signal.SIGSEGV: "checking it recurses too deeply; make the value or the schema simpler",
}
"""The validation error to report for each signal that kills the subprocess at a resource limit."""


class _Request(NamedTuple):
    schema: bytes
    rest: bytes
    value: bytes | None
    answer: asyncio.Future[str]


class Validator:
    """The client of the validation subprocess, which serves users round-robin. Use it on one event loop only."""

    def __init__(self) -> None:
        self._queues_by_caller: dict[str, deque[_Request]] = {}
        self._sending: asyncio.Task[None] | None = None
        self._process: asyncio.subprocess.Process | None = None

    async def find_error(self, schema: bytes, value: bytes | None = None, rest: bytes = b"", caller: str = "") -> str:
        """Validate `value` against a JSON Schema, and return the error message, or "" if it is valid.

        Without a value, only the schema is validated. `rest` is the value's key, minus the prefix that the schema
        covers. Raises OSError if the validation subprocess cannot start, or exits for a reason other than a resource
        limit.
        """
        request = _Request(schema, rest, value, asyncio.get_running_loop().create_future())
        self._queues_by_caller.setdefault(caller, deque()).append(request)
        if self._sending is None or self._sending.done():
            self._sending = asyncio.ensure_future(self._send_all())
        return await request.answer

    async def close(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
            await asyncio.wait([self._sending])
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()

    async def _send_all(self) -> None:
        """Validate the queued requests round-robin, one batch per caller, so that no caller delays the others."""
        while self._queues_by_caller:
            caller, queue = next(iter(self._queues_by_caller.items()))
            unanswered = self._next_batch(queue)
            try:
                if unanswered:
                    await self._exchange(unanswered)
            except OSError as error:
                # The subprocess failed. Only the first unanswered request gets the error; the others are retried.
                failed = unanswered.popleft()
                if not failed.answer.done():
                    failed.answer.set_exception(error)

            queue.extendleft(reversed(unanswered))
            del self._queues_by_caller[caller]
            if queue:
                # Inserting the caller again moves it to the end of the dict's order.
                self._queues_by_caller[caller] = queue

    def _next_batch(self, line: deque[_Request]) -> deque[_Request]:
        """Take requests from the front of a caller's queue, up to the size limits of one batch."""
        batch: deque[_Request] = deque()
        size = 0
        while line and size < _BATCH_BYTES and len(batch) < _BATCH_REQUESTS:
            request = line.popleft()
            # A request that is already done was cancelled by its caller.
            if not request.answer.done():
                batch.append(request)
                size += len(request.schema) + len(request.value or b"")
        return batch

    async def _exchange(self, batch: deque[_Request]) -> None:
        """Send a batch to the validation subprocess, and resolve and remove each request as its response arrives.

        If the process dies, the first unanswered request is blamed, and the rest stay in the batch.
        """
        process = await self._ensure_process()
        assert process.stdin is not None
        assert process.stdout is not None
        # If the process has just died, the end of its output reports that below.
        if not process.stdin.is_closing():
            encoded = (validation.encode(request.schema, request.rest, request.value) for request in batch)
            process.stdin.write(b"".join(encoded))

        while batch:
            line = await process.stdout.readline()
            if not line:
                exit_status = await process.wait()
                hit_resource_limit = exit_status in _ERRORS_BY_EXIT_STATUS
                if not hit_resource_limit:
                    raise OSError(f"the schema validation process exited with status {exit_status}")
                _resolve(batch.popleft(), _ERRORS_BY_EXIT_STATUS[exit_status])
                return
            _resolve(batch.popleft(), json.loads(line))

    async def _ensure_process(self) -> asyncio.subprocess.Process:
        """Return the validation subprocess, starting it first if it is not running."""
        if self._process is None or self._process.returncode is not None:
            pipe = asyncio.subprocess.PIPE
            self._process = await asyncio.create_subprocess_exec(
                sys.executable, validation.__file__, stdin=pipe, stdout=pipe
            )
        return self._process


def _resolve(request: _Request, fault: str) -> None:
    if not request.answer.done():
        request.answer.set_result(fault)
