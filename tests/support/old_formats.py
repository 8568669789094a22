"""Builds the commands with which old logs raised a store's format. Nodes replay them, but never send them."""

from __future__ import annotations

from raftkv_core.commands.builders.encoding import encode_operation
from raftkv_core.commands.typed import cluster

__all__ = ["raise_format"]


def raise_format(format_version: int) -> bytes:
    """Return the command that raises a store to a format from 5 to 10."""
    return encode_operation(getattr(cluster, f"Format{format_version}")())
