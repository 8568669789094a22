"""Keeps a typed import from mixing the two ways in which a mapping is stored.

A mapping is one key if a name in it has a slash, and otherwise one key for each name. If a file gains or loses such a
name, the keys of the earlier import would override the new values, or keep an export from nesting them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import accumulate

from raftkv_client.cli.connection_options import CliClient
from raftkv_client.cli.formats.nesting import has_slash_in_names
from raftkv_client.cli.formats.shared_types import Row, key_name
from raftkv_client.cli.keyspace.syncing import read_keys
from raftkv_client.errors import Forbidden, InvalidRequest

__all__ = ["refuse_mixed_layout"]


def refuse_mixed_layout(db: CliClient, rows: Mapping[bytes, Row], prefix: bytes) -> None:
    """Raise InvalidRequest if one of the mappings in `rows` is already stored in the other way."""
    key = next(_find_conflicts(db, rows, prefix), None)
    if key is not None:
        raise InvalidRequest(
            f"{key_name(key)} would have a value and also keys below it, because a mapping is stored as one value if "
            "a name in it has a slash. Pass --prune, or delete the mapping's old keys first"
        )


def _find_conflicts(db: CliClient, rows: Mapping[bytes, Row], prefix: bytes) -> Iterator[bytes]:
    """Yield the key of each mapping that would be stored in both ways."""
    for key, row in rows.items():
        if _is_whole_mapping(row.value) and db.range(key + b"/", limit=1):
            yield key

    parents = {prefix + parent for row in rows.values() for parent in _parents(row.key)}
    try:
        stored, _revision = read_keys(db, sorted(parents))
    except Forbidden:
        # A user who may use only the keys below `db/` can still import them, but cannot read `db` itself.
        return
    yield from (key for key, entry in stored.items() if _is_whole_mapping(entry.value))


def _parents(key: bytes) -> Iterator[bytes]:
    """Yield `a` and `a/b` for the key `a/b/c`."""
    return accumulate(key.split(b"/")[:-1], lambda parent, name: parent + b"/" + name)


def _is_whole_mapping(value: bytes) -> bool:
    try:
        return has_slash_in_names(json.loads(value))
    except (ValueError, RecursionError):
        return False
