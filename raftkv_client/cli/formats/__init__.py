"""The file formats of `raftkv import` and `raftkv export`.

    contents = read(Path("app.yaml").read_bytes(), "app.yaml", None)
    data = write(contents.rows, Format.toml)

Each format has a module with `read(text) -> Contents` and `write(rows) -> str`, which is imported on first use.
Java's properties are only read. By default, values are stored as plain text. With `typed` (the option `--typed`),
each value is stored as JSON, so that numbers and booleans from a JSON, YAML or TOML file keep their types.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Final

from raftkv_client.cli.formats import properties_file
from raftkv_client.cli.formats.detection import (
    detect,
    format_of_name,
    is_properties,
    refuse_other_files,
    warn_of_base64,
    warn_of_java_escapes,
)
from raftkv_client.cli.formats.nesting import check_typed_row, nest
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row, Unfit, key_name
from raftkv_client.errors import ClientError
from raftkv_client.text_files import NotText, decode_text

__all__ = ["read", "warn_of_readers", "write"]

_INVISIBLE_CHARACTERS: Final = {
    "\xa0": "a no-break space, as text from a web page often does",
    "\ufeff": "a byte order mark, as where two files were joined",
}
_PADDED: Final = re.compile(r"(^|/)\s|\s(/|$)")


def read(data: bytes, name: str, given: Format | None, *, typed: bool = False, encoding: str = "UTF-8") -> Contents:
    """Parse a whole file to import. Without a `given` format, its name and content decide. Raises BadFile.

    With `typed`, each value is stored as JSON, so that numbers and booleans keep their types.
    """
    refuse_other_files(data)
    text = _decode(data, encoding)
    if not text.strip():
        # An empty file shows no format, but it is a valid .env file.
        return Contents(Format.env, [])

    if not given and not typed:
        contents = _read_detecting_properties(text, name)
    else:
        contents = _read_as(text, given or detect(text, name), is_given=given is not None, typed=typed)

    has_only_comments = contents.format is Format.env and not contents.rows
    if typed and not contents.format.has_types and not has_only_comments:
        raise BadFile(
            f"the file was read as {contents.format.value}, which has no types; --typed needs JSON, YAML or TOML, "
            "which --format can choose"
        )
    if typed:
        for row in contents.rows:
            check_typed_row(row)
    _note_likely_mistakes(contents, text, is_format_given=given is not None)
    return contents


def _decode(data: bytes, encoding: str) -> str:
    """Return the file's text. Raises BadFile."""
    try:
        return decode_text(data, encoding)
    except NotText as error:
        raise BadFile(
            f"{error}; if the file has another encoding, pass it with --encoding, such as utf-16 or iso-8859-1"
        ) from error
    except (LookupError, UnicodeError) as error:
        raise BadFile(
            f"--encoding {encoding!r} is not a text encoding that Python knows; try utf-16, iso-8859-1 or cp1252"
        ) from error


def _read_detecting_properties(text: str, name: str) -> Contents:
    """Parse a file in its detected format, which may be Java's properties. Raises BadFile if that is ambiguous."""
    if is_properties(text, name):
        return _read_properties(text, name)

    detected = detect(text, name)
    if detected is Format.env:
        if format_of_name(name) is None:
            _refuse_unquoted_backslash(text)
    elif java_warning := warn_of_java_escapes(text, name):
        return _read_with_warning(text, detected, java_warning)
    return _read_as(text, detected, is_given=False, typed=False)


def _refuse_unquoted_backslash(text: str) -> None:
    """Raise BadFile if the text has a backslash that Java's properties would decode, and a .env file would keep."""
    line = None
    # `_read_as` reports a syntax error, together with its likely causes.
    with suppress(BadFile):
        line = _module(Format.env).find_unquoted_backslash(text) if "\\" in text else None
    if line is not None:
        raise BadFile(
            "a backslash begins an escape in Java's properties, but is kept in a .env file; pass --format properties "
            "or --format env",
            line,
        )


def _note_likely_mistakes(contents: Contents, text: str, *, is_format_given: bool) -> None:
    """Record in `contents` any signs that the file was misread, has invisible characters, or is truncated."""
    file_format = contents.format
    if file_format is Format.ndjson and not is_format_given:
        warning = warn_of_base64(text)
        if warning:
            contents.notes.append(warning)

    may_be_handwritten = file_format.is_relative or file_format.is_line_based
    if may_be_handwritten:
        _note_invisible_characters(contents)
    if file_format.is_line_based and not text.endswith(("\n", "\r")):
        contents.truncation_warning = "its last line has no line break. If the file is complete, add one"


def _note_invisible_characters(contents: Contents) -> None:
    """Add notes about names with spaces around them, and about byte order marks inside keys or values."""
    padded = [row.key for row in contents.rows if _PADDED.search(row.key.decode())]
    if padded:
        contents.notes.append(f"spaces around a name are part of the key, as in {key_name(padded[0])}")

    marked = [row.key for row in contents.rows if BOM_UTF8 in row.key + row.value]
    if marked:
        contents.notes.append(
            f"{key_name(marked[0])} or its value has a byte order mark; import joined files one by one"
        )


def write(rows: Sequence[Row], chosen: Format, *, typed: bool = False) -> bytes:
    """Serialize `rows` in the format `chosen`, so that `read` returns the same keys and values.

    Raises Unfit if the format cannot represent one of the rows.
    """
    text = _write_exactly(rows, chosen, typed=typed)
    if text is not None:
        return text.encode()
    row = next((row for row in rows if _write_exactly([row], chosen, typed=typed) is None), rows[0])
    raise Unfit(row.key, "this format cannot represent the key or its value; it would change on import")


def warn_of_readers(rows: Sequence[Row], chosen: Format) -> list[str]:
    """Return warnings about values that other programs, such as a shell, would misread in the exported file."""
    return list(_module(chosen).warn_of_readers(rows)) if chosen is Format.env else []


def _read_as(text: str, chosen: Format, *, is_given: bool, typed: bool) -> Contents:
    """Parse a file, and add the likely causes to an error. `is_given` means that the user chose the format."""
    try:
        return _parse(text, chosen, typed=typed)
    except BadFile as error:
        hint = "" if is_given else f" (read as {chosen.value}; --format chooses another format)"
        for character, description in _INVISIBLE_CHARACTERS.items():
            if character in text:
                line = text.count("\n", 0, text.index(character)) + 1
                hint += f". Line {line} has {description}"
        raise BadFile(f"{error}{hint}") from error


def _read_with_warning(text: str, detected: Format, warning: str) -> Contents:
    """Parse a file in its detected format, and add a warning about that format to the result or to the error."""
    try:
        contents = _read_as(text, detected, is_given=False, typed=False)
    except BadFile as error:
        raise BadFile(f"{error}. Note that {warning}") from error
    contents.notes.append(f"warning: {warning}")
    return contents


def _read_properties(text: str, name: str) -> Contents:
    """Parse a file as Java does. If it is also TOML or YAML with other keys, as in `db.port = 1`, say so."""
    properties_file.refuse_shell_syntax(text)
    contents = properties_file.read(text)
    with suppress(BadFile):
        other = _parse(text, detect(text, name), typed=False)
        other_keys = {row.key for row in other.rows} - {row.key for row in contents.rows}
        if other.format.has_types and other_keys:
            contents.notes.append(
                f"warning: the file was read as Java's properties; pass --format {other.format.value} for keys such "
                f"as {key_name(min(other_keys))}"
            )
    return contents


def _write_exactly(rows: Sequence[Row], chosen: Format, *, typed: bool) -> str | None:
    """Serialize the rows, and return the text only if parsing it gives the same rows; otherwise return None."""
    try:
        text: str = _module(chosen).write(rows, **_options(chosen, typed=typed))
        parsed_rows = _parse(text, chosen, typed=typed).rows
        if typed:
            # Typed values are JSON, which has many spellings, and a JSON object comes back as several keys.
            # So the rows are compared as nested documents, not byte by byte.
            is_same_document = nest(parsed_rows, typed=True) == nest(rows, typed=True)
            return text if is_same_document else None
    except (BadFile, RecursionError):
        return None

    parsed = {row.key: row.value for row in parsed_rows}
    original = {row.key: row.value for row in rows}
    return text if parsed == original else None


def _parse(text: str, chosen: Format, *, typed: bool) -> Contents:
    """Parse `text` with the module of its format. Raises BadFile."""
    try:
        contents: Contents = _module(chosen).read(text, **_options(chosen, typed=typed))
    except RecursionError as error:
        raise BadFile("the document is nested too deeply, or contains itself") from error
    except UnicodeEncodeError as error:
        raise BadFile(f"{error.object[:60]!r} has an unpaired surrogate escape; correct it") from error
    return contents


def _options(chosen: Format, *, typed: bool) -> dict[str, object]:
    if chosen in (Format.csv, Format.tsv):
        return {"delimiter": "," if chosen is Format.csv else "\t"}
    return {"typed": typed} if chosen.has_types else {}


def _module(chosen: Format) -> ModuleType:
    """Import the module that implements a format. Raises ClientError if it needs a missing package."""
    try:
        return import_module(f"{__name__}.{'csv' if chosen is Format.tsv else chosen.value}_file")
    except ModuleNotFoundError as error:
        raise ClientError(
            f"the format {chosen.value} needs the module {error.name}; in RaftKV's checkout, run "
            "`pip install './raftkv_client[cli]'`, or the same with `uv tool install`"
        ) from error
