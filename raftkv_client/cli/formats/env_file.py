"""`.env` files, as python-dotenv reads them, but without replacing `${NAME}`."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator, Sequence
from typing import Final

# The parser is used directly, because `dotenv_values` would skip a bad line with only a warning.
from dotenv.parser import Reader, parse_binding

from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row, Unfit, key_name, unix_lines

__all__ = ["read", "warn_of_readers", "write"]

_GAP: Final = re.compile(r"[\s\ufeff]*")
"""Matches the whitespace between assignments. Each of several joined files may begin with a byte order mark."""
_ESCAPES: Final = str.maketrans({"\\": "\\\\", '"': '\\"', "\r": "\\r"})


def read(text: str) -> Contents:
    rows = []
    reader = Reader(io.StringIO(unix_lines(text)))
    while reader.has_next():
        reader.read_regex(_GAP)
        key, value, (_source, line), is_bad = parse_binding(reader)
        if is_bad or (key is not None and value is None):
            raise BadFile("expected NAME=value, with any quotes closed and nothing but a comment after them", line)
        if key is not None and value is not None:
            rows.append(Row(key.encode(), value.encode(), line))
    return Contents(Format.env, rows)


def write(rows: Sequence[Row]) -> str:
    return "".join(map(_line, rows))


def warn_of_readers(rows: Sequence[Row]) -> Iterator[str]:
    """Yield warnings about names and values that a shell or python-dotenv would misread, however they are quoted."""
    bad_names = [row.key for row in rows if re.search(rb"[.-]", row.key)]
    if bad_names:
        example = key_name(bad_names[0])
        yield f"a shell cannot set a name with a dot or dash, such as {example}; use `raftkv run --env`"

    for value_pattern, problem in (
        (rb"\$\{[^}]*\}", "python-dotenv replaces ${...} even in quotes, unless you pass interpolate=False"),
        (rb"\r", "a shell does not read \\r as a carriage return"),
    ):
        affected_keys = [row.key for row in rows if re.search(value_pattern, row.value)]
        if affected_keys:
            others = f" and {len(affected_keys) - 1:,} more" if len(affected_keys) > 1 else ""
            yield f"{problem}; that changes the value of {key_name(affected_keys[0])}{others}"


def _line(row: Row) -> str:
    """Format a key as a `NAME=value` line, quoted so that a shell that sources the file executes nothing."""
    name, value = row.texts()
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_.-]*", name):
        raise Unfit(row.key, f"{name!r} is not a valid environment variable name")
    if "\0" in value:
        raise Unfit(row.key, "the key's value has a zero byte, which a .env file cannot hold")

    needs_no_quotes = re.fullmatch(r"[\w./:@,+%=-]*", value)
    if needs_no_quotes:
        return f"{name}={value}\n"

    # Inside single quotes, a quote, a carriage return, or a double or final backslash would be read back wrongly.
    breaks_single_quotes = re.search(r"['\r]|\\(\\|\Z)", value)
    if not breaks_single_quotes:
        return f"{name}='{value}'\n"

    if re.search(r"[$`]", value):
        raise Unfit(row.key, "the value cannot be quoted safely in a .env file: a shell would expand its $ or `")
    return f'{name}="{value.translate(_ESCAPES)}"\n'
