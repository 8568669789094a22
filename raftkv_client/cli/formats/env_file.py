"""`.env` files, as python-dotenv reads them, but without replacing `${NAME}`."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator, Sequence
from typing import Final

# The parser is used directly, because `dotenv_values` would skip a bad line with only a warning.
from dotenv.parser import Reader, parse_binding

from raftkv_client.cli.formats.limits import LARGE_VALUE_BYTES_MAX, check_value_size
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row, Unfit, key_name, unix_lines

__all__ = ["find_unquoted_backslash", "read", "warn_of_readers", "write"]

_GAP: Final = re.compile(r"\s*")
"""Matches the whitespace before an assignment. python-dotenv would count the assignment's line from its start."""
_UP_TO_QUOTE: Final = re.compile(r"""(?:export[^\S\n]+)?(?P<name>'[^']+'[^\S\n]*|[^=#\n]*)=[^\S\n]*(?P<quote>['"])""")
"""Matches an assignment up to the quote that opens its value."""
_ESCAPES: Final = str.maketrans({"\\": "\\\\", '"': '\\"', "\r": "\\r"})


def read(text: str) -> Contents:
    return Contents(Format.env, [row for row, _is_quoted in _assignments(text)])


def find_unquoted_backslash(text: str) -> int | None:
    """Return the first line that has a backslash outside quotes and comments, if there is one. Raises BadFile."""
    for row, is_quoted in _assignments(text):
        if b"\\" in row.key or (b"\\" in row.value and not is_quoted):
            return row.line
    return None


def _assignments(text: str) -> Iterator[tuple[Row, bool]]:
    """Yield each assignment, and whether its value is in quotes. Raises BadFile."""
    reader = Reader(io.StringIO(unix_lines(text)))
    while reader.has_next():
        reader.read_regex(_GAP)
        opening = _UP_TO_QUOTE.match(reader.string, reader.position.chars)
        if opening:
            # python-dotenv needs over 100 bytes of memory for each character in quotes, so the limit comes first.
            check_value_size(opening["name"].strip().encode(), _count_quoted(opening), reader.position.line)

        key, value, (_source, line), is_bad = parse_binding(reader)
        if is_bad or (key is not None and value is None):
            raise BadFile("expected NAME=value, with any quotes closed and nothing but a comment after them", line)
        if key is not None and value is not None:
            yield Row(key.encode(), value.encode(), line), opening is not None


def _count_quoted(opening: re.Match[str]) -> int:
    """Count the characters from an opening quote to the closing one, or to the end of the text.

    An escape counts as one character. The count may stop early once it is above the limit for a value.
    """
    start = opening.end()
    end = min(len(opening.string), start + 2 * (LARGE_VALUE_BYTES_MAX + 1))
    escape_count = 0
    for found in re.compile(rf"\\.|{opening['quote']}", re.DOTALL).finditer(opening.string, start, end):
        if found[0] == opening["quote"]:
            end = found.start()
            break
        escape_count += 1
    return end - start - escape_count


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
