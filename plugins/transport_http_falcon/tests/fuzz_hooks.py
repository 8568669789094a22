"""Hooks for the schemathesis run in `test_openapi.py`, which names this module in SCHEMATHESIS_HOOKS."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import msgpack
import schemathesis

PATIENCE_S = 0.1


@schemathesis.serializer("application/x-ndjson")
def as_line(_context: Any, value: Any) -> bytes:
    return json.dumps(value).encode()


@schemathesis.serializer("application/msgpack")
def as_msgpack(_context: Any, value: Any) -> bytes:
    return bytes(msgpack.packb(value, default=str))


@schemathesis.hook
def before_call(_context: Any, case: Any, _options: Any) -> None:
    """Limit random wait times, so that the run does not wait for minutes."""
    for name in ("timeout_s", "wait_s"):
        with suppress(KeyError, TypeError, ValueError):  # some are sent as text, and some are wrong on purpose
            if float(case.query[name]) > PATIENCE_S:
                case.query[name] = PATIENCE_S


@schemathesis.check
def no_internal_error(_context: Any, response: Any, _case: Any) -> None:
    """A 500 is a bug, although the description includes it. Reads may fail with 503 or 504."""
    assert response.status_code != 500, response.text
