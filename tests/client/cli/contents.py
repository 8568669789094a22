"""Reads back what a command has stored."""

from __future__ import annotations

from raftkv_client import Client


def stored(db: Client) -> dict[str, bytes]:
    return {entry.key: entry.value for entry in db.range()}
