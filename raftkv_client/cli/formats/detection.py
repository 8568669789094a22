"""Detects an import file's format, and rejects snapshots and backups."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any, Final

from raftkv_client.cli.formats.ndjson_file import FIELDS
from raftkv_client.cli.formats.shared_types import BadFile, Format

__all__ = [
    "detect",
    "format_of_lines",
    "format_of_name",
    "is_properties",
    "may_be_settings",
    "refuse_other_files",
    "warn_of_base64",
    "warn_of_java_escapes",
]

_OTHER_FILES: Final = (
    (rb"RAFTKVST", "it is a backup of RaftKV; load it into an empty data directory with `raftkv restore`"),
    (
        rb".{16}\xed\xda\x0c\xed",
        "it is an etcd snapshot; restore it with etcd's tools, start etcd on it, and import the output of "
        "`etcdctl get '' --prefix -w json`",
    ),
)
_JAVA_ESCAPE: Final = re.compile(r"\\(?:[:=]|u[0-9A-Fa-f]{4})")
_SUFFIXES: Final = {
    # The suffix `.properties` does not decide alone; see `is_properties`.
    **{f".{each.value}": each for each in Format if each is not Format.properties},
    ".jsonl": Format.ndjson,
    ".yml": Format.yaml,
    ".tab": Format.tsv,
}
_FIRST_LINES: Final = (
    (r"\[\[?[\w. \"'-]+\]\]?\s*(#.*)?$", Format.toml),
    (r"[{\[]", Format.json),
    (r"(?i)sep=.$|\"?(key|name)\"? *[,;\t|]", Format.csv),
    (r"export\s|[\w./-]+=", Format.env),
    (r"[\w.\"'-]+\s+=", Format.toml),
    (r"---|%YAML|[^\s,;=]+:(\s|$)", Format.yaml),
)
_ETCD_FIELDS: Final = ["key", "create_revision", "mod_revision", "version"]
"""The first fields of etcd's rows. Ours have the same names, but the value comes second."""
_SAMPLE_LINES: Final = 20
_CHANCE_BYTES_MAX: Final = 5
"""The decoded length up to which a key does not suggest base64, as a short word can be valid base64 by chance."""


def refuse_other_files(head: bytes) -> None:
    """Raise BadFile if these are the first bytes of a backup or a snapshot."""
    for magic, what in _OTHER_FILES:
        if re.match(magic, head, re.DOTALL):
            raise BadFile(what)


def detect(text: str, name: str) -> Format:
    """Choose a format. Exports are known by their content, whatever their name. Raises BadFile."""
    export_format = format_of_lines(text)
    if export_format:
        is_one_settings_object = may_be_settings(text, name) and len(list(_first_objects(text))) == 1
        if not is_one_settings_object:
            return export_format

    found = format_of_name(name) or _format_of_start(text)
    return _format_of_document(text) if found is Format.json else found


def format_of_name(name: str) -> Format | None:
    """Return the format that a file's name indicates, as `app.yaml` and `.env.local` do. A pipe's name gives None."""
    path = PurePath(name.lower())
    if path.suffix in _SUFFIXES:
        return _SUFFIXES[path.suffix]
    return Format.env if ".env" in f".{path.name}" else None


def is_properties(text: str, name: str) -> bool:
    """Return whether to read a file as Java does: it has that suffix, and does not start like JSON or a table."""
    return name.lower().endswith(".properties") and not _starts_with_bracket(text)


def warn_of_java_escapes(text: str, name: str) -> str | None:
    """Return a warning if input without a telling name, as from a pipe, has the escapes of Java's properties."""
    if format_of_name(name) or _starts_with_bracket(text):
        # JSON has `\uXXXX` too, and is read correctly.
        return None
    escape = _JAVA_ESCAPE.search(text)
    if escape is None:
        return None
    return f"the input has {escape[0]}, as Java's properties do; to read it as Java does, pass --format properties"


def _starts_with_bracket(text: str) -> bool:
    """Return whether the text starts like JSON or a TOML table, which Java's properties do not."""
    return re.match(r"\s*[{\[]", text) is not None


def format_of_lines(text: str) -> Format | None:
    """Detect whether line-delimited JSON is an export of RaftKV, etcd or Consul. Returns None for other text."""
    first = next(_first_objects(text), {})
    if first.get("end") is True or list(first) == ["error"] or "key_base64" in first:
        return Format.ndjson
    return _format_of_row(first) if "key" in first else None


def may_be_settings(text: str, name: str) -> bool:
    """Return whether a .json or .yaml file may be a configuration file, although it has a field such as `key`."""
    if _SUFFIXES.get(PurePath(name.lower()).suffix) not in (Format.json, Format.yaml):
        return False

    first = next(_first_objects(text), {})
    match first:
        case {"error": {"code": _, "outcome": _}} | {"end": True, "rows": _} | {"key": _, "mod_revision": _}:
            # This is an export's error line, end line or row.
            return False

    has_value = "value" in first or "value_base64" in first
    is_exported_row = has_value and first.keys() <= FIELDS | {"flags"}
    return not is_exported_row


def _first_objects(text: str) -> Iterator[dict[str, Any]]:
    """Yield the JSON objects on the first `_SAMPLE_LINES` lines, and stop at a line that holds anything else."""
    for line in filter(str.strip, re.split(r"[\r\n]+", text.lstrip(), maxsplit=_SAMPLE_LINES)[:_SAMPLE_LINES]):
        try:
            row = json.loads(line)
        except (ValueError, RecursionError):
            return
        if not isinstance(row, dict):
            return
        yield row


def _format_of_row(row: dict[str, Any]) -> Format:
    if "flags" in row:
        return Format.consul
    return Format.etcd if list(row)[:4] == _ETCD_FIELDS and _decoded(row.get("key")) else Format.ndjson


def _decoded(field: Any) -> bytes | None:
    try:
        return b64decode(field, validate=True)
    except (TypeError, ValueError):
        return None


def warn_of_base64(text: str) -> str | None:
    """Return a warning if the NDJSON rows resemble an edited etcd export, whose keys and values are base64."""
    rows = [row for row in _first_objects(text) if "end" not in row]
    # RaftKV's own exports begin with these fields.
    if not rows or list(rows[0])[:3] == ["key", "value", "create_revision"]:
        return None

    keys = [_decoded(row.get("key")) or b"" for row in rows]
    are_printable = all(re.fullmatch(rb"[ -~]+", key) for key in keys)
    if not are_printable or max(map(len, keys)) <= _CHANCE_BYTES_MAX:
        return None

    if all("value_base64" not in row and _decoded(row.get("value", "")) is not None for row in rows):
        return (
            f"the keys and values look like base64, as etcd writes them: {rows[0]['key']!r} is {keys[0].decode()!r}. "
            "They are taken as they are; pass --format etcd to decode them, or --format ndjson to hide this warning"
        )

    return None


def _format_of_start(text: str) -> Format:
    """Guess the format from the first line that is neither empty nor a comment. Raises BadFile."""
    lines = (line.strip() for line in text.splitlines())
    first_line = next((line for line in lines if line and not line.startswith("#")), None)
    if first_line is None:
        # The file has only comments, so any format that allows them will do.
        return Format.env

    for pattern, file_format in _FIRST_LINES:
        if re.match(pattern, first_line):
            # `name=value` is valid in both .env and TOML, but only TOML has `[table]` lines.
            if file_format is Format.env and re.search(r"(?m)^\[[\w.-]+\]\s*$", text):
                return Format.toml
            return file_format

    raise BadFile(
        f"cannot detect the file's format from its name or first line, {first_line[:40]!r}; pass --format with one "
        f"of {', '.join(each.value for each in Format)}. From etcd, use `etcdctl get -w json`"
    )


def _format_of_document(text: str) -> Format:
    """Distinguish a JSON configuration file from a JSON export of etcd, Consul or RaftKV."""
    text = text.strip()
    try:
        first, end = json.JSONDecoder().raw_decode(text)
    except (ValueError, RecursionError):
        # The JSON parser will report the line and the cause.
        return Format.json

    match first:
        case [{"key": _, "flags": _}, *_]:
            return Format.consul
        case {"kvs": [{"key": _}, *_]} | {"header": {"cluster_id": _, "revision": _}}:
            return Format.etcd
        case [dict() as row, *_] if _format_of_row(row) is Format.etcd:
            return Format.etcd
        case {"key": _} if end < len(text):
            # These are several rows that `jq` has indented.
            return _format_of_row(first)
    return Format.json
