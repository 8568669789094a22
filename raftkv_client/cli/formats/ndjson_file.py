"""Parses RaftKV's NDJSON export, for imports that are compared with the store.

Other imports are parsed by the node.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv_client.cli.formats.json_values import base64_field, json_values, row_object
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row

__all__ = ["FIELDS", "read"]

FIELDS: Final = frozenset(
    ("key", "key_base64", "value", "value_base64", "content_type", "ttl_s", "lease", "writer")
) | {"create_revision", "mod_revision", "version"}
_TRUNCATION_REMEDY: Final = 'Export again; or, if you selected the lines yourself, make {"end":true} the last line'


def read(text: str) -> Contents:
    """Parse one or several joined exports, each with an end line that counts its rows. Raises BadFile."""
    contents = Contents(Format.ndjson, [])
    rows_of_earlier_exports = 0
    last_object = dict[str, Any]()
    for line, value in json_values(text):
        if isinstance(value, dict) and "error" in value:
            raise BadFile("the export is truncated at this line; export again", line)

        is_end_line = isinstance(value, dict) and "end" in value
        if is_end_line:
            row_count = len(contents.rows) - rows_of_earlier_exports
            rows_of_earlier_exports = len(contents.rows)
            last_object = value
            if "rows" in value and value["rows"] != row_count:
                contents.truncation_warning = (
                    f"line {line} counts {value['rows']} keys, but it has {row_count}. {_TRUNCATION_REMEDY}"
                )
        else:
            last_object = row_object(value, line)
            contents.rows.append(_row(last_object, line))

    # A node always writes an end line after its rows, whereas a handwritten file may simply lack one.
    ends_with_row_from_node = "mod_revision" in last_object
    if ends_with_row_from_node:
        raise BadFile(f"the export file is truncated: its end line is missing. {_TRUNCATION_REMEDY}")
    if "end" not in last_object:
        contents.truncation_warning = f"it has no end line. {_TRUNCATION_REMEDY}"
    return contents


def _row(fields: dict[str, Any], line: int) -> Row:
    unknown = fields.keys() - FIELDS
    if unknown:
        raise BadFile(f"unknown field {min(unknown)!r}; a row needs key and value, one object per line", line)
    options = {"content_type": fields.get("content_type") or ""}
    if "ttl_s" in fields:
        options["ttl_s"] = fields["ttl_s"]
    return Row(_octets(fields, "key", line), _octets(fields, "value", line), line, "lease" in fields, options)


def _octets(fields: dict[str, Any], name: str, line: int) -> bytes:
    """Return the bytes of a field that is given either as text in `name`, or in `name_base64`. Raises BadFile."""
    text = fields.get(name)
    encoded = fields.get(f"{name}_base64")
    if isinstance(text, str) and encoded is None:
        return text.encode()
    if text is None and encoded is not None:
        return base64_field(fields, f"{name}_base64", line)
    if text is not None and encoded is None:
        raise BadFile(f'{name} must be text; put it in quotes, as in "{name}":"5"', line)
    raise BadFile(f"a row needs either {name} or {name}_base64", line)
