"""Export and import of NDJSON, in pipes and files of any length: the node writes and reads the lines."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import typer

from raftkv_client.cli.connection_options import CliClient, document
from raftkv_client.cli.printing import print_result, progress, write
from raftkv_client.connections.streamed_bodies import Transfer
from raftkv_client.errors import ClientError, OutcomeUnknown, RequestError, Unavailable
from raftkv_client.steps.operations import query

__all__ = ["stream_export", "stream_import"]

_ROW: Final = re.compile(rb'"mod_revision":\d+,"version":\d+[,}]')
"""Matches near the end of an exported key's line. Text cannot contain it, because quotation marks are escaped."""
_IMPORT_HEADERS: Final = {"content-type": "application/x-ndjson", "raftkv-only-changes": "true"}
"""The headers of an import."""


class _LastLine:
    """Keeps the last line of an export, which shows whether it is complete: behind a proxy, a broken connection
    may look like the end of the response.
    """

    def __init__(self) -> None:
        self._end = b""

    def add(self, part: bytes) -> None:
        self._end = (self._end + part[-1_024:])[-1_024:]

    def __bytes__(self) -> bytes:
        return self._end.rstrip().rpartition(b"\n")[2]


def stream_export(db: CliClient, prefix: bytes, revision: int | None) -> int:
    """Stream the node's NDJSON export to standard output.

    Returns the number of keys; raises Unavailable if truncated.
    """
    lines = 0
    last = _LastLine()

    def take(part: bytes) -> None:
        nonlocal lines
        write(part)
        last.add(part)
        lines += part.count(b"\n")
        report(f"{lines:,} lines")

    transfer = Transfer(sink=take)
    try:
        with progress("exporting", is_shown=not sys.stdout.isatty()) as report:
            db.transfer(transfer, f"/v1/export{query(prefix=prefix, revision=revision)}", {}, lambda _answer: None)
            if not bytes(last).startswith(b'{"end":'):
                raise Unavailable("the response is truncated: it has no end line")
    except Unavailable as error:
        if not transfer.has_begun:
            raise
        raise Unavailable(
            "the export was interrupted, so it is incomplete; its last line may say why. Try again"
        ) from error

    return lines - 1


def stream_import(db: CliClient, parts: Iterable[bytes], size: int, *, as_json: bool) -> None:
    """Stream NDJSON to the node, and print the result. `size` is the file's size in bytes, or 0 if unknown."""
    last_line = _LastLine()
    try:
        with progress("importing") as report:
            transfer = Transfer(parts=_track_upload(parts, size, last_line, report))
            response = db.transfer(transfer, "/v1/import", _IMPORT_HEADERS, document)
    except RequestError as error:
        is_first_line_malformed = error.code == "malformed_body" and error.details.get("line") == 1
        if error.code == "malformed_body" and "utf-8" in str(error).lower():
            error.args = (f"{error} (if the file is not UTF-8, pass its encoding with --encoding)",)
        elif is_first_line_malformed:
            error.args = (f"{error} (read as ndjson; --format chooses another format)",)
        written = error.details.get("written")
        if not written:
            raise
        # Some keys are written, but the class of the original error may imply that nothing changed.
        error_class = OutcomeUnknown if error.outcome == "unknown" else ClientError
        raise error_class(f"{error}. The lines before it were imported, which wrote {written:,} keys") from error

    _print_import_result(response, as_json=as_json)
    ends_with_exported_row = _ROW.search(bytes(last_line))
    if ends_with_exported_row:
        raise ClientError(
            "keys may be missing: the file is an export without its end line, so it is truncated. Export again; or, "
            'if you selected the lines yourself, add {"end":true} as the last line'
        )


def _track_upload(
    parts: Iterable[bytes], size: int, last_line: _LastLine, report: Callable[[str], None]
) -> Iterator[bytes]:
    """Yield the chunks unchanged, while reporting progress and recording the last line."""
    lines = 0
    sent_bytes = 0
    for part in parts:
        last_line.add(part)
        yield part
        lines += part.count(b"\n")
        sent_bytes += len(part)
        percentage = f", {100 * sent_bytes // size} %" if size else ""
        report(f"{lines:,} lines sent{percentage}")


def _print_import_result(response: dict[str, Any], *, as_json: bool) -> None:
    unchanged = f", {response['unchanged']:,} unchanged" if "unchanged" in response else ""
    summary = f"{response['written']:,} keys written{unchanged}, revision {response['revision']}"
    print_result(response, summary, as_json=as_json)
    skipped = response.get("skipped")
    if skipped:
        typer.echo(
            f'{skipped:,} keys with a time to live or a lease were skipped; to import them anyway, remove "lease" '
            "from their lines",
            err=True,
        )
