"""`raftkv export` and `raftkv import`: many keys as NDJSON, in pipes and files of any length."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from io import BufferedReader
from pathlib import Path
from typing import Annotated, Final, cast

import typer

from raftkv_client.cli.asking import AlwaysJson, Connect, Json, client_command, document
from raftkv_client.cli.printing import print_result, progress, write
from raftkv_client.errors import ClientError, InvalidRequest, OutcomeUnknown, RequestError, Unavailable
from raftkv_client.operations import query
from raftkv_client.transfers import Transfer

__all__ = ["export_lines", "import_lines"]

_PART_BYTES: Final = 64 << 10
_ROW: Final = re.compile(rb'"mod_revision":\d+,"version":\d+[,}]')
"""Matches near the end of an exported key's line. Text cannot contain it, because quotation marks are escaped."""


class _LastLine:
    """Keeps the last line of an export, which shows whether it is complete: behind a proxy, a broken connection may
    look like the end of the answer."""

    def __init__(self) -> None:
        self._end = b""

    def add(self, part: bytes) -> None:
        self._end = (self._end + part[-1_024:])[-1_024:]

    def __bytes__(self) -> bytes:
        return self._end.rstrip().rpartition(b"\n")[2]


@client_command
def export_lines(
    connect: Connect,
    prefix: Annotated[str, typer.Argument(help="Only keys that begin with this.")] = "",
    *,
    _as_json: AlwaysJson = True,
) -> None:
    """Print keys and values as of one revision, one JSON object per line.

    The last line contains their number. Exit code 0 means that the export is
    complete.
    """
    lines, last = 0, _LastLine()

    def take(part: bytes) -> None:
        nonlocal lines
        write(part)
        last.add(part)
        lines += part.count(b"\n")
        report(f"{lines:,} lines")

    transfer = Transfer(sink=take)
    try:
        with (
            progress("exporting", is_shown=not sys.stdout.isatty()) as report,
            connect() as db,
        ):
            db.transfer(transfer, f"/v1/export{query(prefix=os.fsencode(prefix))}", {}, lambda _answer: None)
            if not bytes(last).startswith(b'{"end":'):
                raise Unavailable("the answer has no end line")
    except Unavailable as error:
        if not transfer.has_begun:
            raise
        raise Unavailable(
            "the export broke off, so it is incomplete; its last line may say why. Try again"
        ) from error
    if prefix and lines == 1:  # only the end line
        typer.echo(
            f"no key begins with {prefix!r}; to export all keys to a file, use `raftkv export > FILE`", err=True
        )


@client_command
def import_lines(
    connect: Connect,
    file: Annotated[str, typer.Argument(help="Output of `raftkv export`; - reads standard input.")] = "-",
    *,
    as_json: Json = False,
) -> None:
    """Set many keys from lines of JSON, each with a key and a value.

    If the import fails, the error names the line to continue from. Starting over
    is safe, too: the same lines set the same keys. An export without its end line
    is imported, but with exit code 1: it broke off, so keys may be missing.

    Keys with a time to live or a lease are skipped and counted: their owners set
    them again.
    """
    with ExitStack() as stack:
        lines, size = cast("BufferedReader", sys.stdin.buffer), 0
        if file != "-":
            try:
                lines = stack.enter_context(Path(file).open("rb"))
                size = os.fstat(lines.fileno()).st_size
            except OSError as error:
                raise InvalidRequest(f"{file} cannot be read: {error.strerror}") from error
        report = stack.enter_context(progress("importing"))
        db = stack.enter_context(connect())
        last = _LastLine()
        transfer = Transfer(parts=_parts(lines, size, last, report))
        try:
            answer = db.transfer(transfer, "/v1/import", {"content-type": "application/x-ndjson"}, document)
        except RequestError as error:
            if not (written := error.details.get("written")):
                raise
            kind = (
                OutcomeUnknown if error.outcome == "unknown" else ClientError
            )  # other error classes would promise that nothing changed
            raise kind(f"{error}. The {written:,} keys before that line were written") from error
    print_result(answer, f"{answer['written']:,} keys written, revision {answer['revision']}", as_json=as_json)
    if skipped := answer.get("skipped"):
        typer.echo(
            f'{skipped:,} keys with a time to live or a lease were skipped; to import them anyway, remove "lease" '
            "from their lines",
            err=True,
        )
    if _ROW.search(bytes(last)):
        raise ClientError(
            "keys may be missing: the file is an export without its end line, so it broke off. Export again; or, if "
            'you selected the lines yourself, add {"end":true} as the last line'
        )


def _parts(file: BufferedReader, size: int, last: _LastLine, report: Callable[[str], None]) -> Iterator[bytes]:
    """Read the file in parts and report progress. `size`: of the whole file, or 0 if unknown."""
    lines = sent = 0
    while True:
        try:
            part = file.read1(_PART_BYTES)
        except OSError as error:  # the transfer would take it for a broken connection
            raise ClientError(f"the input cannot be read after line {lines:,}: {error.strerror}") from error
        if not part:
            return
        last.add(part)
        yield part
        lines += part.count(b"\n")
        sent += len(part)
        report(f"{lines:,} lines sent{f', {100 * sent // size} %' if size else ''}")
