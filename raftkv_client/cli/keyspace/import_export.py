"""`raftkv export` and `raftkv import`: many keys, to and from files."""

from __future__ import annotations

import os
import re
import sys
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from io import BufferedReader
from itertools import chain
from pathlib import Path
from typing import Annotated, Any, Final, cast

import typer

from raftkv_client.cli import formats
from raftkv_client.cli.confirm_changes import Yes, confirm, count_differences, print_differences
from raftkv_client.cli.connection_options import CliClient, Connect, Json, client_command
from raftkv_client.cli.formats import etcd_file
from raftkv_client.cli.formats.detection import format_of_lines, may_be_settings, refuse_other_files, warn_of_base64
from raftkv_client.cli.formats.shared_types import BadFile, ExportFormat, Format, Row, Unfit, check_prefix, key_name
from raftkv_client.cli.keyspace import syncing
from raftkv_client.cli.keyspace.etcd_json_import import import_etcd, skip_revisions
from raftkv_client.cli.keyspace.ndjson_streams import stream_export, stream_import
from raftkv_client.cli.keyspace.typed_layout import refuse_mixed_layout
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.point_in_time import At, Revision, resolve_revision
from raftkv_client.cli.printing import printable, progress, write
from raftkv_client.errors import ClientError, InvalidRequest
from raftkv_client.values import octets

__all__ = ["export_keys", "import_keys"]

_PART_BYTES: Final = 64 << 10


@client_command
def export_keys(
    connect: Connect,
    prefix: Annotated[str, typer.Argument(help="Only keys that begin with this.")] = "",
    *,
    given: Annotated[
        ExportFormat | None,
        typer.Option(
            "--format", help="The format to write; default: ndjson, or json with --typed.", show_default=False
        ),
    ] = None,
    typed: Annotated[
        bool, typer.Option("--typed", help="Read each value as JSON, as `import --typed` stores it.")
    ] = False,
    revision: Revision = None,
    at: At = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print NDJSON; this is the default.")] = False,
) -> None:
    """Print keys and values as NDJSON, or in another format.

    All are as of one revision. Exit code 0 means that the export is complete. NDJSON
    has one JSON object per line, and the last contains the number of keys.

    The formats env, json, yaml and toml leave the prefix out of the keys; give it
    to `raftkv import --prefix`. Only NDJSON includes keys with a lease.
    """
    chosen = _choose_export_format(given, typed=typed, as_json=as_json)
    with connect(if_missing=IfMissing.REFUSE) as db:
        revision = resolve_revision(db, revision, at)
        if chosen is Format.ndjson:
            count = stream_export(db, os.fsencode(prefix), revision)
        else:
            count = _export_file(db, os.fsencode(prefix), revision, chosen, typed=typed)

    if prefix and not count:
        _note(f"no key begins with {prefix!r}; to export all keys to a file, use `raftkv export > FILE`")


def _choose_export_format(given: ExportFormat | None, *, typed: bool, as_json: bool) -> Format:
    """Return the format that --format, --typed and --json select. Raises InvalidRequest if they conflict."""
    default = Format.json if typed else Format.ndjson
    chosen = Format(given.value) if given else default
    if typed and not chosen.has_types:
        raise InvalidRequest(f"{chosen.value} has no types; --typed needs --format json, yaml or toml")
    if as_json and chosen not in (Format.ndjson, Format.json):
        raise InvalidRequest(f"--json contradicts --format {chosen.value}; leave one out")
    return chosen


def _export_file(db: CliClient, prefix: bytes, revision: int | None, chosen: Format, *, typed: bool) -> int:
    """Print the keys with the prefix in the `chosen` format, or nothing if one of them cannot be represented.

    Keys with a lease are left out. Returns the number of keys, including those.
    """
    # In configuration formats such as .env, keys are relative to the prefix.
    omitted_prefix = prefix if chosen.is_relative else b""
    check_prefix(omitted_prefix)
    with progress("exporting"):
        entries = list(db.range(prefix, revision=revision))
        rows = [Row(octets(entry.key)[len(omitted_prefix) :], entry.value) for entry in entries if not entry.lease]
        try:
            data = formats.write(rows, chosen, typed=typed)
        except Unfit as error:
            raise InvalidRequest(
                f"the key {key_name(omitted_prefix + error.key)} cannot be written as {chosen.value}: {error}. "
                "Export another prefix, or use --format ndjson, which holds everything"
            ) from error

    write(_escape_for_terminal(data) if sys.stdout.isatty() else data)
    for warning in formats.warn_of_readers(rows, chosen):
        _note(warning)

    leased_count = len(entries) - len(rows)
    if leased_count:
        _note(f"keys with a time to live or a lease were left out: {leased_count:,}. --format ndjson includes them")
    return len(entries)


def _escape_for_terminal(data: bytes) -> bytes:
    """Escape all control characters except line feeds and tabs."""
    return "".join(each if each in "\n\t" else printable(each) for each in data.decode()).encode()


@client_command
def import_keys(
    connect: Connect,
    file: Annotated[str, typer.Argument(help="The file; - reads standard input.")] = "-",
    *,
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="Put this before each key, such as app/.", show_default=False)
    ] = None,
    given: Annotated[
        Format | None,
        typer.Option(
            "--format", help="The file's format, if its name and content do not show it.", show_default=False
        ),
    ] = None,
    encoding: Annotated[
        str | None,
        typer.Option(
            "--encoding",
            help="The file's encoding, such as utf-16 or iso-8859-1; default: UTF-8.",
            show_default=False,
        ),
    ] = None,
    typed: Annotated[
        bool, typer.Option("--typed", help="Store each value as JSON, so that text and numbers stay apart.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would change, and write nothing.")] = False,
    prune: Annotated[bool, typer.Option("--prune", help="Remove the prefix's keys that the file lacks.")] = False,
    allow_empty: Annotated[bool, typer.Option("--allow-empty", help="Accept a file without keys.")] = False,
    continue_revisions: Annotated[
        bool,
        typer.Option(
            "--continue-revisions", help="Continue above etcd's revisions. Needs an admin and an empty store."
        ),
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Set many keys from a file.

    It may be .env, JSON, YAML, TOML, CSV, TSV, Java's properties, or an export of
    RaftKV, etcd or Consul.

    Only keys that differ are written, in one transaction if they fit. Keys that
    have a time to live or a lease in the file are skipped.

    The whole file is checked first, except NDJSON without --prefix, --encoding or
    --dry-run. That may have any length, and is written as it arrives. If it fails,
    the error names the line to continue from; starting over is safe, too.
    """
    if prune and not prefix:
        raise InvalidRequest("--prune needs --prefix, which says where keys may be removed")
    with ExitStack() as stack:
        source, size_bytes = _open_input(file, stack)
        db = stack.enter_context(connect(if_missing=IfMissing.READ_EMPTY if dry_run else IfMissing.CREATE))
        remaining_chunks = _read_chunks(source)
        head = _first_line(remaining_chunks)
        chunks = chain([head], remaining_chunks)

        # Exports of RaftKV and etcd may not fit in memory, so they are streamed if the options allow it.
        may_stream = prefix is None and encoding is None and not (dry_run or typed)
        if may_stream and not continue_revisions and _is_streamable_ndjson(head, file, given):
            if given is None:
                _warn_if_base64(head)
            stream_import(db, chunks, size_bytes, as_json=as_json)
            return

        key_prefix = os.fsencode(prefix or "")
        with _naming_file_in_errors(file):
            if may_stream and given in (None, Format.etcd) and etcd_file.START.match(head):
                import_etcd(db, chunks, continue_revisions=continue_revisions, as_json=as_json)
                return
            # Snapshots and backups are refused by their first bytes, before they can fill the memory.
            refuse_other_files(head)
            contents = formats.read(b"".join(chunks), file, given, typed=typed, encoding=encoding or "UTF-8")
            rows = syncing.index_rows(contents, key_prefix, prune=prune, allow_empty=allow_empty)

        for note in contents.notes:
            _note(note)
        if continue_revisions and not dry_run:
            skip_revisions(db, contents.revision)

        with progress("comparing"):
            if typed and not prune:
                refuse_mixed_layout(db, rows, key_prefix)
            plan = syncing.compare(db, rows, prune_prefix=key_prefix if prune else None)
        _preview_or_apply(db, plan, dry_run=dry_run, prune=prune, yes=yes, as_json=as_json)


def _open_input(file: str, stack: ExitStack) -> tuple[BufferedReader, int]:
    """Open a file until `stack` closes, or standard input for "-". Also returns its size in bytes; 0 if unknown."""
    if file == "-":
        return cast("BufferedReader", sys.stdin.buffer), 0
    try:
        source = stack.enter_context(Path(file).open("rb"))  # noqa: SIM115 - the caller closes the stack
        return source, os.fstat(source.fileno()).st_size
    except OSError as error:
        raise InvalidRequest(f"{file} cannot be read: {error.strerror}") from error


@contextmanager
def _naming_file_in_errors(file: str) -> Iterator[None]:
    """Turn a BadFile from the block into an InvalidRequest that starts with the file's name."""
    try:
        yield
    except BadFile as error:
        raise InvalidRequest(f"{'standard input' if file == '-' else file}: {error}") from error


def _warn_if_base64(head: bytes) -> None:
    warning = warn_of_base64(head.decode("utf-8-sig", "replace"))
    if warning:
        _note(warning)


def _preview_or_apply(
    db: CliClient, plan: syncing.Plan, *, dry_run: bool, prune: bool, yes: bool, as_json: bool
) -> None:
    """Preview or apply the planned changes of an import, and print the result.

    An import with `prune` removes the keys that the file lacks, so the user must confirm it, unless `yes` is set.
    """
    differences = plan.differences
    counts = {**count_differences(differences), "unchanged": plan.unchanged}
    summary = ", ".join(f"{count:,} {kind}" for kind, count in counts.items() if prune or kind != "removed")
    result: dict[str, Any] = {**counts, "skipped": plan.leased, "written": 0, "revision": plan.revision}
    if plan.leased:
        _note(f"keys with a time to live or a lease are left alone: {plan.leased:,}")
    if not plan.fits_one_transaction:
        _note("the changes are too many for one transaction, so they are written in parts")

    if dry_run:
        syncing.print_dry_run(db, plan, result, summary, as_json=as_json)
        return

    if prune and differences:
        print_differences(differences, err=True)
        confirm(f"Go ahead ({summary})?", yes=yes)

    with progress("importing") as report:
        # The guard fails the import if a key has changed since the user confirmed the differences.
        revision, transactions = syncing.apply(db, plan, is_guarded=prune, report=report)
    result["written"] = counts["added"] + counts["changed"]
    syncing.print_applied(result, summary, revision, transactions, as_json=as_json)


def _note(text: str) -> None:
    typer.echo(printable(text), err=True)


def _read_chunks(file: BufferedReader) -> Iterator[bytes]:
    """Yield the file's chunks as they arrive. Raises ClientError, with the line number, if reading fails."""
    lines = 0
    while True:
        try:
            part = file.read1(_PART_BYTES)
        except OSError as error:
            # A streaming request would mistake an OSError for a broken connection.
            raise ClientError(f"the input cannot be read after line {lines:,}: {error.strerror}") from error
        if not part:
            return
        yield part
        lines += part.count(b"\n")


def _is_streamable_ndjson(head: bytes, file: str, given: Format | None) -> bool:
    """Return whether a file that starts with `head` can be sent to the node unparsed.

    That needs NDJSON without bare CR line endings. The file's name counts only if no format is `given`.
    """
    if given not in (None, Format.ndjson):
        return False
    start = head.decode("utf-8-sig", "replace")
    is_ndjson = format_of_lines(start) is Format.ndjson and not may_be_settings(start, "" if given else file)
    return is_ndjson and not re.search(r"\}\r+\{", start)


def _first_line(parts: Iterator[bytes]) -> bytes:
    """Read chunks until they contain a complete non-empty line, or the start of etcdctl's single-line JSON."""
    head = bytearray()
    for part in parts:
        head += part
        if etcd_file.START.match(head) or (b"\n" in part and b"\n" in head.lstrip(BOM_UTF8 + b" \t\r\n")):
            break
    return bytes(head)
