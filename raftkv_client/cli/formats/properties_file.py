"""Java's `.properties` files, as `java.util.Properties` reads them. They look like `.env` files, but their escapes,
comments and quotes differ. They are only imported. Without `--format`, only their name identifies them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row, unix_lines

__all__ = ["read", "refuse_shell_syntax"]

_BLANKS: Final = " \t\f"
_ENTRY: Final = re.compile(r"([^\\=: \t\f]*(?:\\.[^\\=: \t\f]*)*)[ \t\f]*[=:]?[ \t\f]*(.*)")
_ESCAPE: Final = re.compile(r"\\(u[0-9A-Fa-f]{4}|.)")
_CONTROL_CHARACTERS: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_QUOTED: Final = re.compile(r"""("[^"]*"|'[^']*')\s*(#.*)?$""", re.MULTILINE | re.DOTALL)


def read(text: str) -> Contents:
    """Parse the file. Raises BadFile."""
    rows = []
    for number, line in _join_lines(unix_lines(text).split("\n")):
        name, value = _split_entry(line)
        rows.append(Row(_unescape(name, number), _unescape(value, number), number))
    return Contents(Format.properties, rows)


def refuse_shell_syntax(text: str) -> None:
    """Raise BadFile if the file seems to be written for a shell, which would read other values than Java."""
    lines = unix_lines(text).split("\n")
    for number, line in _join_lines(lines):
        _name, value = _split_entry(line)
        if re.match(r"export\s+[\w.-]+=", line):
            raise BadFile("Java reads `export` as a name; pass --format env to read this as a shell does", number)
        if _is_quoted(value, lines, number):
            raise BadFile(
                "Java keeps the quotes around this value, but a .env file does not; pass --format properties to keep "
                "them, or --format env to drop them",
                number,
            )


def _split_entry(line: str) -> tuple[str, str]:
    """Return the name and the value of an entry, both still with their escapes."""
    entry = _ENTRY.fullmatch(line)
    assert entry is not None
    return entry[1], entry[2]


def _is_quoted(value: str, lines: list[str], number: int) -> bool:
    """Return whether a .env file would have this value in quotes, which may close on a line after `number`."""
    if not value.startswith(("'", '"')):
        return False
    # A pattern that stepped over the escapes itself would need a hundred bytes of memory for each.
    without_escapes = re.sub(r"(?s)\\.", "_", "\n".join([value, *lines[number:]]))
    return _QUOTED.match(without_escapes) is not None


def _join_lines(lines: list[str]) -> Iterator[tuple[int, str]]:
    """Yield each entry with the number of its first line. An unpaired backslash at the end continues a line."""
    unfinished_entry = ""
    first_line_number = 0
    # The extra empty line finishes an entry whose backslash is the file's last character.
    for number, indented_line in enumerate([*lines, ""], 1):
        line = indented_line.lstrip(_BLANKS)
        if not unfinished_entry:
            first_line_number = number
            is_comment = line.startswith(("#", "!"))
            if not line or is_comment:
                continue

        trailing_backslashes = len(line) - len(line.rstrip("\\"))
        is_continued = trailing_backslashes % 2 == 1
        if is_continued:
            unfinished_entry += line.removesuffix("\\")
        else:
            yield first_line_number, unfinished_entry + line
            unfinished_entry = ""


def _unescape(text: str, line: int) -> bytes:
    """Resolve Java's backslash escapes, and return the text as UTF-8. Raises BadFile."""

    def replace(escape: re.Match[str]) -> str:
        code = escape[1]
        if code == "u":
            raise BadFile("\\u needs four hexadecimal digits; write a backslash as \\\\", line)
        if code.startswith("u"):
            return chr(int(code[1:], 16))
        return _CONTROL_CHARACTERS.get(code, code)

    # Two escapes may form a surrogate pair, which the round trip through UTF-16 joins into one character.
    code_units = _ESCAPE.sub(replace, text).encode("utf-16", "surrogatepass")
    try:
        return code_units.decode("utf-16").encode()
    except UnicodeDecodeError as error:
        raise BadFile("a \\u escape is half of a surrogate pair; correct it", line) from error
