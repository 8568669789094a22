"""`.env` files, as python-dotenv reads them, but without replacing `${NAME}`."""

from __future__ import annotations

import io
import re
from collections.abc import Sequence
from typing import Final

from dotenv.parser import parse_stream  # `dotenv_values` would skip a bad line with a warning

from raftkv_client.cli.formats.contents import BadFile, Contents, Format, Row, Unfit, unix_lines

__all__ = ["read", "write"]

_ESCAPES: Final = str.maketrans({"\\": "\\\\", '"': '\\"', "\r": "\\r"})


def read(text: str) -> Contents:
    rows = []
    for key, value, (source, start), is_bad in parse_stream(io.StringIO(unix_lines(text))):
        line = start + source[: -len(source.lstrip()) or None].count("\n")  # it begins with the empty lines above
        if is_bad or (key is not None and value is None):
            raise BadFile("expected NAME=value, with any quotes closed and nothing but a comment after them", line)
        if key is not None and value is not None:
            rows.append(Row(key.encode(), value.encode(), line))
    return Contents(Format.env, rows)


def write(rows: Sequence[Row]) -> str:
    return "".join(map(_line, rows))


def _line(row: Row) -> str:
    """Quote a value so that a shell that sources the file runs nothing of it."""
    name, value = row.texts()
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_.-]*", name):
        raise Unfit(row.key, f"{name!r} is not the name of a variable")
    if "\0" in value:
        raise Unfit(row.key, "its value has a zero byte")
    if re.fullmatch(r"[\w./:@,+%=-]*", value):
        return f"{name}={value}\n"
    if not re.search(r"['\r]|\\(\\|\Z)", value):
        return f"{name}='{value}'\n"
    if re.search(r"[$`]", value):
        raise Unfit(row.key, "its value needs double quotes, in which a shell would run its $ or `")
    return f'{name}="{value.translate(_ESCAPES)}"\n'
