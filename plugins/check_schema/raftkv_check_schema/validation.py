"""The validation subprocess: reads requests from stdin, and prints each one's error message as a JSON line.

The kernel kills it when a request takes too much CPU time or memory. It imports nothing of RaftKV, so that it starts
quickly.
"""

from __future__ import annotations

import json
import resource
import signal
import struct
import sys
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any, Final, NoReturn

__all__ = ["FOLDER", "LIMIT_S", "encode"]

FOLDER: Final = "x-raftkv-folder"
"""The keyword for a subschema that sees a value nested under its key path: `db/port` as `{"db": {"port": VALUE}}`."""
LIMIT_S: Final = 1.0
"""The CPU time limit for compiling a schema, and again for validating a value. Machine load does not affect it."""
MEMORY_BYTES_MAX: Final = 1 << 30
TEXT_CHARACTERS_MAX: Final = 300

_HEAD: Final = struct.Struct("!IIi")
"""The request header: lengths of the schema, the key suffix, and the value (-1 if there is none)."""


def encode(schema: bytes, rest: bytes, value: bytes | None) -> bytes:
    """Encode a request for the validation subprocess to check `value` against `schema`.

    `rest` is the value's key without the schema's prefix. Without a value, only the schema itself is checked.
    """
    return _HEAD.pack(len(schema), len(rest), -1 if value is None else len(value)) + schema + rest + (value or b"")


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number")


def _parse(text: bytes) -> Any:
    """Parse strict JSON, using Decimal so that numbers neither round nor overflow."""
    try:
        return json.loads(text.decode(), parse_float=Decimal, parse_constant=_refuse_constant)
    except ArithmeticError:
        raise ValueError("a JSON number's exponent is too large") from None


def _describe(error: Exception) -> str:
    """Return an error's message, prefixed with its location as a JSON Pointer."""
    steps = [str(step).replace("~", "~0").replace("/", "~1") for step in getattr(error, "instance_path", ())]
    message = _shortened(str(getattr(error, "message", error)))
    return f"at {_shortened('/' + '/'.join(steps))}: {message}" if steps else message


def _shortened(text: str) -> str:
    half = TEXT_CHARACTERS_MAX // 2
    return text if len(text) <= TEXT_CHARACTERS_MAX else f"{text[:half]} … {text[-half:]}"


@lru_cache(maxsize=256)
def _compile(text: bytes) -> Any:
    """Compile a schema into validators for the value and the `FOLDER` subschema, or return an error message."""
    import jsonschema_rs  # noqa: PLC0415 - the parent imports this module too, and does not need it

    try:
        schema = _parse(text)
    except (ValueError, RecursionError) as error:
        return f"the schema is not JSON: {_describe(error)}"

    if not isinstance(schema, dict | bool):
        return "a schema must be a JSON object"
    try:
        linear = jsonschema_rs.RegexOptions()
        build = partial(jsonschema_rs.validator_for, offline=True, pattern_options=linear, validate_formats=True)
        folder = schema.get(FOLDER) if isinstance(schema, dict) else None
        return build(schema), build(folder, mask="the value") if folder else None
    except (ValueError, jsonschema_rs.ReferencingError) as error:
        return (
            f"the schema is not usable: {_describe(error)}. A schema cannot refer to other files, and its patterns "
            "cannot use lookaround or backreferences"
        )


def _fault(schema: bytes, rest: bytes, text: bytes | None) -> str:
    """Return why the schema is unusable, or why the value `text` violates it; "" if neither is the case."""
    signal.setitimer(signal.ITIMER_PROF, LIMIT_S)
    compiled = _compile(schema)
    if isinstance(compiled, str):
        return compiled
    if text is None:
        return ""

    validator, folder = compiled
    signal.setitimer(signal.ITIMER_PROF, LIMIT_S)
    try:
        value = _parse(text)
    except (ValueError, RecursionError) as error:
        return f"the value is not JSON: {_describe(error)}"

    try:
        validator.validate(value)
        if folder is not None:
            for name in reversed(rest.decode(errors="replace").split("/")):
                value = {name: value}
            folder.validate(value)
    except ValueError as error:
        return _describe(error)

    return ""


def main() -> None:
    """Serve requests until stdin closes. Stop signals are ignored: the parent needs responses while it shuts down."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    for number in (signal.SIGPROF, signal.SIGPIPE):
        signal.signal(number, signal.SIG_DFL)

    for kind, limit in ((resource.RLIMIT_AS, MEMORY_BYTES_MAX), (resource.RLIMIT_CORE, 0)):
        hard = resource.getrlimit(kind)[1]
        resource.setrlimit(kind, (limit if hard == resource.RLIM_INFINITY else min(limit, hard), hard))

    read = sys.stdin.buffer.read
    while len(head := read(_HEAD.size)) == _HEAD.size:
        schema_bytes, rest_bytes, value_bytes = _HEAD.unpack(head)
        fault = _fault(read(schema_bytes), read(rest_bytes), None if value_bytes < 0 else read(value_bytes))
        signal.setitimer(signal.ITIMER_PROF, 0)
        sys.stdout.write(json.dumps(fault) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
