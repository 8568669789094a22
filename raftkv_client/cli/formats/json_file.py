"""Imports and exports configuration files in nested JSON."""

from __future__ import annotations

import json
from collections.abc import Sequence

from raftkv_client.cli.formats.json_values import json_values
from raftkv_client.cli.formats.nesting import Bare, flatten, indented, nest
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row

__all__ = ["read", "write"]


def read(text: str, *, typed: bool) -> Contents:
    (_line, tree), *others = json_values(text, Bare)
    if others:
        cause = 'a second JSON value begins; settings are one object, and NDJSON has "key" and "value" on each line'
        raise BadFile(cause, others[0][0])
    return Contents(Format.json, flatten(tree, typed=typed))


def write(rows: Sequence[Row], *, typed: bool) -> str:
    tree = nest(rows, typed=typed)
    return (indented(tree) if typed else json.dumps(tree, indent=2, ensure_ascii=False)) + "\n"
