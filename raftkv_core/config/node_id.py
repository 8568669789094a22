"""Generates the id of a node with `node.auto_join`. The id is stored in the data directory, not configured.

An empty directory gets a random id, which the node stores when it first opens the directory. So a node that lost its
disk is a new node, and nobody has to edit a file.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

__all__ = ["IDENTITY_FILE", "find_node_id"]

IDENTITY_FILE: Final = "identity.json"


class _Identity(msgspec.Struct):
    node_id: str


def find_node_id(data_dir: Path, address: str) -> str:
    """Return the node id stored in `data_dir`, or generate one from the host name, such as `store-0-5f3a9c1e`."""
    with suppress(OSError, ValueError):  # the node reports an unreadable identity when it opens the directory
        return msgspec.json.decode((data_dir / IDENTITY_FILE).read_bytes(), type=_Identity).node_id
    name = re.match(r"[A-Za-z][A-Za-z0-9_-]{0,54}", address)
    return f"{name[0] if name else 'node'}-{os.urandom(4).hex()}"
