"""Prints a diff of the keys that a command is about to change, and prompts for confirmation.

differences = [Difference(b"db/port", b"5432", b"6432")]
print_differences(differences, err=True)       # ~ db/port: 5432 -> 6432
confirm("Change 1 key?", yes=yes)
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from itertools import takewhile
from operator import eq
from typing import Annotated, Any, Final, NamedTuple

import typer

from raftkv_client.cli.printing import one_line, printable
from raftkv_client.errors import ClientError, InvalidRequest
from raftkv_client.values import put_octets

__all__ = ["Difference", "Yes", "confirm", "count_differences", "difference_row", "print_differences"]

Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]

_VALUE_LETTERS_MAX: Final = 60
_COLOURS: Final = {"+": "green", "-": "red", "~": "yellow"}
_CONTEXT_LETTERS: Final = 20


class Difference(NamedTuple):
    """A change of one key. None stands for a key that does not exist."""

    key: bytes
    before: bytes | None
    after: bytes | None


def count_differences(differences: Sequence[Difference]) -> dict[str, int]:
    """Return the numbers of keys `added`, `changed` and `removed`."""
    added = sum(each.before is None for each in differences)
    removed = sum(each.after is None for each in differences)
    return {"added": added, "changed": len(differences) - added - removed, "removed": removed}


def difference_row(difference: Difference) -> dict[str, Any]:
    """Convert the change of one key to an object for --json output."""
    row: dict[str, Any] = {}
    for name, data in difference._asdict().items():
        if data is not None:
            put_octets(row, name, data)
    return row


def print_differences(differences: Iterable[Difference], *, err: bool = False) -> None:
    """Print a line for each key: `+` added, `~` changed, `-` removed. With `err`, print to standard error."""
    for key, before, after in differences:
        if before is None:
            sign = "+"
        elif after is None:
            sign = "-"
        else:
            sign = "~"

        name = printable(key.decode(errors="backslashreplace"))
        typer.secho(f"{sign} {name}: {_describe_values(before, after)}", fg=_COLOURS[sign], err=err)


def _describe_values(before: bytes | None, after: bytes | None) -> str:
    """Return `old -> new`, or the only value of an added or removed key. Binary values appear as their size."""
    if before == after:
        return "only the content type or the lease changes"
    values = [one_line(value, f"({len(value):,} bytes)") for value in (before, after) if value is not None]
    return " -> ".join(_excerpts(values))


def _excerpts(values: list[str]) -> list[str]:
    """Truncate long values to an excerpt around their first difference."""
    start = 0
    if len(values) == 2 and max(map(len, values)) > _VALUE_LETTERS_MAX:
        common_letters = sum(takewhile(bool, map(eq, *values)))
        start = max(0, common_letters - _CONTEXT_LETTERS)
    return [_excerpt(value, start) for value in values]


def _excerpt(value: str, start: int) -> str:
    end = start + _VALUE_LETTERS_MAX
    excerpt = value[start:end]
    if start > 0:
        excerpt = f"...{excerpt}"
    if len(value) > end:
        excerpt = f"{excerpt}..."
    return excerpt or '""'


def confirm(question: str, *, yes: bool) -> None:
    """Return if `yes` is set or the user agrees. Raises InvalidRequest without a terminal, else ClientError."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise InvalidRequest("no terminal to confirm on; nothing was changed. Pass --yes to go ahead")
    typer.echo(f"{printable(question)} [y/N] ", nl=False, err=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise ClientError("not confirmed; nothing was changed")
