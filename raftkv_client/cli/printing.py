"""Output of the commands: results, tables, progress and raw bytes, safe for terminals.

Tables are made here, because importing rich would take as long as the rest of a command.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import typer

from raftkv_client.errors import ClientError

__all__ = [
    "escaped",
    "one_line",
    "print_lines",
    "print_result",
    "print_table",
    "printable",
    "progress",
    "shell_line",
    "shown",
    "write",
]

_CONTROL: Final = re.compile(rb"[\x00-\x1f\x7f]|\xc2[\x80-\x9f]")


def print_result(found: Any, text: str, *, as_json: bool) -> None:
    """Print a command's result, as JSON or as text."""
    typer.echo(json.dumps(found) if as_json else text)


@contextmanager
def progress(text: str, *, is_shown: bool = True) -> Iterator[Callable[[str], None]]:
    """Show a status line on standard error, and yield a function that updates it.

    Does nothing without a terminal or `is_shown`.
    """
    if not (is_shown and sys.stderr.isatty()):
        yield lambda _text: None
        return
    from rich.console import Console  # noqa: PLC0415 - slow to import, and scripts do not need it
    from rich.text import Text  # noqa: PLC0415

    with Console(stderr=True).status(Text(printable(text))) as status:
        yield lambda text: status.update(Text(printable(text)))


def print_table(rows: Sequence[Sequence[str]], headings: Sequence[str] = ()) -> None:
    """Print a table. Without headings, the first column is bold."""
    cells = [[printable(cell) for cell in row] for row in rows]
    first_row = headings or [""] * len(rows[0])
    widths = [max(map(len, column)) for column in zip(first_row, *cells, strict=True)]

    if headings:
        typer.secho(_line(headings, widths), bold=True)
    lines = []
    for first, *others in cells:
        padded = first.ljust(widths[0])
        if not headings:
            padded = typer.style(padded, bold=True)
        lines.append(f"{padded}  {_line(others, widths[1:])}".rstrip())
    print_lines(lines)


def print_lines(lines: Iterable[str]) -> None:
    """Print lines with one write, because `typer.echo` flushes at each call."""
    typer.echo("".join(f"{line}\n" for line in lines), nl=False)


def _line(cells: Sequence[str], widths: Sequence[int]) -> str:
    return "  ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)).rstrip()


def printable(text: str) -> str:
    """Escape control characters, which a terminal could take for commands."""
    if text.isprintable():
        return text
    return "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in text)


def shell_line(words: Sequence[str]) -> str:
    """Return a command to paste into a shell. Words that a terminal cannot show are spelled out byte by byte."""
    return " ".join(map(_shell_word, words))


def _shell_word(word: str) -> str:
    if word.isprintable():
        return shlex.quote(word)
    escaped = "".join(f"\\x{byte:02x}" for byte in os.fsencode(word))
    return f"$'{escaped}'"


def shown(data: bytes, otherwise: str) -> str:
    """Decode bytes for a terminal, or return `otherwise` if they are not text.

    Invisible characters, such as a no-break space, are escaped.
    """
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return otherwise
    if _CONTROL.search(data.replace(b"\r\n", b"").translate(None, b"\n\t")):
        return otherwise
    return re.sub(r"[^\n\t]+", lambda found: printable(found[0]), text)


def one_line(data: bytes, otherwise: str) -> str:
    """Decode bytes for a single terminal line, escaping line feeds and tabs. Returns `otherwise` for binary data."""
    return printable(shown(data, otherwise))


def escaped(data: bytes) -> bytes:
    """Escape control characters, so that data takes one field of one line in a pipe. Other bytes stay unchanged."""
    return _CONTROL.sub(lambda found: printable(found[0].decode()).encode(), data)


def write(data: bytes) -> None:
    """Write to standard output and flush it.

    Raises ClientError, since callers would mistake an OSError for a network failure.
    """
    try:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
    except OSError as error:
        raise ClientError(f"standard output cannot be written: {error.strerror}") from error
