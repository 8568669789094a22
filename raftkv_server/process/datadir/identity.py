"""Checks that a data directory belongs to the configured cluster, node and engines."""

from __future__ import annotations

import os
from typing import Annotated, Final

import msgspec

from raftkv_core.config import Config
from raftkv_core.errors import DataDirectoryError, IdentityMismatch
from raftkv_server.process.datadir.layout import Layout

__all__ = [
    "FORMAT",
    "DirectoryIdentity",
    "Migration",
    "describe_mismatch",
    "identify",
    "read_identity",
    "read_migration",
]

FORMAT: Final = 1
"""Version of the directory layout."""

_Id = Annotated[str, msgspec.Meta(pattern="^([0-9a-fA-F]{2})*$")]


class DirectoryIdentity(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The cluster, node and engines that a data directory belongs to.

    `cluster_id` is 32 hex digits, or "" until the node has one.
    """

    format: int
    directory_id: _Id = ""
    """32 hex digits, generated with the directory. Peers treat a node with another directory as a different node."""
    cluster_id: _Id
    node_id: str
    storage: str
    consensus: str


class Migration(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The target of a change of consensus engine."""

    to: str
    """Name of the new engine."""
    history_id: str
    """Id of the new epoch, 32 hex digits."""
    members: tuple[tuple[str, str, str], ...]
    """Node id, address and data directory id of each member."""


def read_identity(layout: Layout) -> DirectoryIdentity | None:
    """Return the directory's identity, or None if no node ever wrote here. Raises DataDirectoryError."""
    try:
        data = layout.identity_file.read_bytes()
    except FileNotFoundError:
        if layout.holds_data():
            raise DataDirectoryError(
                f"data directory {layout.path} holds data but no identity.json, so its owner is unknown; "
                "restore that file from a copy, or move the directory away and start with an empty one"
            ) from None
        return None

    try:
        return msgspec.json.decode(data, type=DirectoryIdentity)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DataDirectoryError(
            f"{layout.identity_file} is damaged ({error}); restore it from a copy, or replace this node "
            "(`raftkv members replace`; for a lone node, `raftkv restore`)"
        ) from None


def read_migration(layout: Layout) -> Migration | None:
    """Return the interrupted change of engine, if there is one. Raises DataDirectoryError."""
    try:
        return msgspec.json.decode(layout.migration_file.read_bytes(), type=Migration)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DataDirectoryError(
            f"{layout.migration_file} is damaged ({error}); move the data directory aside, and replace this node by "
            "one with a new id"
        ) from None


def identify(layout: Layout, config: Config) -> DirectoryIdentity:
    """Return the identity stored in a data directory, or a new one for an empty directory.

    Raises IdentityMismatch if the directory belongs to another cluster, node or engine than the configured ones.
    """
    configured = DirectoryIdentity(
        format=FORMAT,
        directory_id=os.urandom(16).hex(),
        cluster_id=config.cluster.id,
        node_id=config.node.id,
        storage=config.storage.name,
        consensus=config.consensus.name,
    )
    stored = read_identity(layout)
    if stored is None:
        return configured
    if stored.format != FORMAT:
        raise IdentityMismatch(
            f"data directory {layout.path} has format {stored.format}, but this release supports format {FORMAT}; "
            f"use the release that wrote it. {_IF_DAMAGED}"
        )

    for field, stored_value, configured_value in (
        ("cluster", stored.cluster_id, configured.cluster_id),
        ("node", stored.node_id, configured.node_id),
        ("storage", stored.storage, configured.storage),
        ("consensus", stored.consensus, configured.consensus),
    ):
        # The cluster id is empty on either side as long as it is not known.
        if stored_value and configured_value and stored_value != configured_value:
            raise IdentityMismatch(describe_mismatch(layout, field, stored_value, configured_value))

    # Directories of the first release have no id yet.
    stored.directory_id = stored.directory_id or configured.directory_id
    return stored


_IF_DAMAGED: Final = "If identity.json is damaged instead, replace this node"
_KEYS: Final = {
    "cluster": "cluster.id",
    "node": "node.id",
    "storage": "storage.use",
    "consensus": "consensus.use",
}


def describe_mismatch(layout: Layout, what: str, there: str, here: str) -> str:
    remedy = f"set {_KEYS[what]} = {there!r} or choose another node.data_dir"
    if what == "storage":
        remedy += "; to change the storage engine, use backup and restore"
    if what == "consensus":
        remedy += "; to change the consensus engine, use raftkv migrate on a sealed cluster, or backup and restore"
    return f"data directory {layout.path} belongs to {what} {there!r}, not to {here!r}; {remedy}. {_IF_DAMAGED}"
