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

_HEADER: Final = struct.Struct("!IIi")
"""The request header: lengths of the schema, the key suffix, and the value (-1 if there is none)."""


def encode(schema: bytes, rest: bytes, value: bytes | None) -> bytes:
    """Encode a request for the validation subprocess to check `value` against `schema`.

    `rest` is the value's key without the schema's prefix. Without a value, only the schema itself is checked.
    """
    return _HEADER.pack(len(schema), len(rest), -1 if value is None else len(value)) + schema + rest + (value or b"")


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
    """Compile a JSON Schema into a pair of validators, or return an error message if it is unusable.

    The first validator checks a value. The second, or None, is for the schema's `FOLDER` keyword, and checks the
    value nested under its key's path.
    """
    import jsonschema_rs  # noqa: PLC0415 - the parent imports this module too, and does not need it

    try:
        schema = _parse(text)
    except (ValueError, RecursionError) as error:
        return f"the schema is not JSON: {_describe(error)}"

    # `true` and `false` are valid JSON Schemas too.
    if not isinstance(schema, dict | bool):
        return "a schema must be a JSON object"
    try:
        linear_time_regex = jsonschema_rs.RegexOptions()
        build = partial(
            jsonschema_rs.validator_for, offline=True, pattern_options=linear_time_regex, validate_formats=True
        )
        value_validator = build(schema)
        folder_schema = schema.get(FOLDER) if isinstance(schema, dict) else None
        folder_validator = build(folder_schema, mask="the value") if folder_schema else None
    except (ValueError, jsonschema_rs.ReferencingError) as error:
        return (
            f"the schema is not usable: {_describe(error)}. A schema cannot refer to other files, and its patterns "
            "cannot use lookaround or backreferences"
        )
    return value_validator, folder_validator


def _validate(schema: bytes, key_suffix: bytes, text: bytes | None) -> str:
    """Return why the JSON Schema is unusable, or why the JSON value `text` violates it; otherwise "".

    If `text` is None, only the schema is checked. `key_suffix` is the value's key without the schema's prefix.
    """
    _restart_cpu_time_limit()
    validators_or_error = _compile(schema)
    if isinstance(validators_or_error, str):
        return validators_or_error
    if text is None:
        return ""

    value_validator, folder_validator = validators_or_error
    # Compiling the schema and checking the value each get the whole time limit.
    _restart_cpu_time_limit()
    try:
        value = _parse(text)
    except (ValueError, RecursionError) as error:
        return f"the value is not JSON: {_describe(error)}"

    try:
        value_validator.validate(value)
        if folder_validator is not None:
            # This optional subschema describes all keys under the prefix as one nested object.
            folder_validator.validate(_nest_under_path(value, key_suffix))
    except ValueError as error:
        return _describe(error)

    return ""


def _restart_cpu_time_limit() -> None:
    """Have the kernel kill this process with SIGPROF after `LIMIT_S` more seconds of CPU time."""
    signal.setitimer(signal.ITIMER_PROF, LIMIT_S)


def _nest_under_path(value: Any, path: bytes) -> Any:
    """Wrap a value in objects along a key's path: for `db/port`, return `{"db": {"port": value}}`."""
    for name in reversed(path.decode(errors="replace").split("/")):
        value = {name: value}
    return value


def _configure_signals() -> None:
    """Ignore stop signals, because the parent needs responses while it shuts down. SIGPROF and SIGPIPE kill."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    for number in (signal.SIGPROF, signal.SIGPIPE):
        signal.signal(number, signal.SIG_DFL)


def _set_soft_limit(kind: int, limit: int) -> None:
    """Set a soft resource limit, but not above the hard limit."""
    _soft, hard = resource.getrlimit(kind)
    soft = limit if hard == resource.RLIM_INFINITY else min(limit, hard)
    resource.setrlimit(kind, (soft, hard))


def main() -> None:
    """Serve validation requests until stdin closes, and print each one's error message as a line of JSON."""
    _configure_signals()
    _set_soft_limit(resource.RLIMIT_AS, MEMORY_BYTES_MAX)
    _set_soft_limit(resource.RLIMIT_CORE, 0)

    read = sys.stdin.buffer.read
    while len(header := read(_HEADER.size)) == _HEADER.size:
        schema_length, key_suffix_length, value_length = _HEADER.unpack(header)
        schema = read(schema_length)
        key_suffix = read(key_suffix_length)
        has_value = value_length >= 0
        error = _validate(schema, key_suffix, read(value_length) if has_value else None)
        # The CPU time limit must not run out between requests.
        signal.setitimer(signal.ITIMER_PROF, 0)
        sys.stdout.write(json.dumps(error) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
