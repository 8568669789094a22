"""The file formats of `raftkv import` and `raftkv export`.

    contents = read(Path("app.yaml").read_bytes(), "app.yaml", None)
    data = write(contents.rows, Format.toml)

Each format has a module with `read(text) -> Contents` and `write(rows) -> str`, which is imported on first use.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Sequence
from importlib import import_module
from types import ModuleType
from typing import Final

from raftkv_client.cli.formats.contents import BadFile, Contents, Format, Row, Unfit, key_name
from raftkv_client.cli.formats.detection import decode, detect, warn_of_base64
from raftkv_client.errors import ClientError

__all__ = ["read", "warn_of_readers", "write"]

_INVISIBLE: Final = {
    "\xa0": "a no-break space, as text from a web page often does",
    "\ufeff": "a byte order mark, as where two files were joined",
}
_PADDED: Final = re.compile(r"(^|/)\s|\s(/|$)")


def read(data: bytes, name: str, given: Format | None) -> Contents:
    """Read a whole file. Without a `given` format, its name and content decide. Raises BadFile."""
    text = decode(data)
    if not text.strip():
        return Contents(Format.env, [])
    found = given or detect(text, name)
    try:
        contents = _parse(text, found)
    except BadFile as error:
        hint = "" if given else f" (read as {found.value}; --format chooses another format)"
        for letter, what in _INVISIBLE.items():
            if letter in text:
                line = text.count("\n", 0, text.index(letter)) + 1
                hint += f". Line {line} has {what}"
        raise BadFile(f"{error}{hint}") from error
    if found is Format.ndjson and not given and (warning := warn_of_base64(text)):
        contents.notes.append(warning)
    is_typed = found.is_relative or found.is_line_based  # by a person, unlike an export
    if is_typed and (padded := [row.key for row in contents.rows if _PADDED.search(row.key.decode())]):
        contents.notes.append(f"spaces around a name are part of the key, as in {key_name(padded[0])}")
    if is_typed and (marked := [row.key for row in contents.rows if BOM_UTF8 in row.key + row.value]):
        contents.notes.append(
            f"{key_name(marked[0])} or its value has a byte order mark; joined files need a line break between"
        )
    if found.is_line_based and not text.endswith(("\n", "\r")):
        contents.maybe_cut = "its last line has no line break. If the file is complete, add one"
    return contents


def write(rows: Sequence[Row], chosen: Format) -> bytes:
    """Return a file that `read` turns into the same keys and values. Raises Unfit for a key that it cannot hold."""
    if (text := _write_exactly(rows, chosen)) is not None:
        return text.encode()
    row = next((row for row in rows if _write_exactly([row], chosen) is None), rows[0])
    raise Unfit(row.key, "it would be read back differently")


def warn_of_readers(rows: Sequence[Row], chosen: Format) -> list[str]:
    """Say where other programs would not read from an export what is stored."""
    return list(_module(chosen).warn_of_readers(rows)) if chosen is Format.env else []


def _write_exactly(rows: Sequence[Row], chosen: Format) -> str | None:
    """Write rows and read them back, as libraries have corners where the two disagree. None if they do."""
    try:
        text: str = _module(chosen).write(rows, *_arguments(chosen))
        again = _parse(text, chosen).rows
    except (BadFile, RecursionError):
        return None
    return text if {row.key: row.value for row in again} == {row.key: row.value for row in rows} else None


def _parse(text: str, chosen: Format) -> Contents:
    try:
        contents: Contents = _module(chosen).read(text, *_arguments(chosen))
    except RecursionError as error:
        raise BadFile("it is nested too deeply, or contains itself") from error
    except UnicodeEncodeError as error:
        raise BadFile(f"{error.object[:60]!r} has an escape that is half of a character; correct it") from error
    return contents


def _arguments(chosen: Format) -> tuple[str, ...]:
    return {Format.csv: (",",), Format.tsv: ("\t",)}.get(chosen, ())


def _module(chosen: Format) -> ModuleType:
    try:
        return import_module(f"{__name__}.{'csv' if chosen is Format.tsv else chosen.value}_file")
    except ModuleNotFoundError as error:
        raise ClientError(
            f"the format {chosen.value} needs the module {error.name}; run `pip install 'raftkv-client[cli]'`"
        ) from error
