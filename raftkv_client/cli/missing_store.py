"""Handles a `file:` URL whose directory has no store. The path may be mistyped, or relative under cron."""

from __future__ import annotations

import os
from enum import Enum, auto
from pathlib import Path

import typer

from raftkv_client.cli.printing import printable
from raftkv_client.connections.local import folder_of, is_local, lacks_store
from raftkv_client.connections.nodes import split_urls
from raftkv_client.errors import InvalidRequest

__all__ = ["IfMissing", "choose_store"]


class IfMissing(Enum):
    CREATE = auto()
    """Create the store silently, for the commands that usually write to a new store first."""
    CREATE_AND_WARN = auto()
    READ_EMPTY = auto()
    """Warn, and behave as an empty store would. A new store would let the next backup of that folder succeed."""
    REFUSE = auto()


def choose_store(url: str, if_missing: IfMissing) -> str:
    """Return the URL to connect to, handling a `file:` URL whose directory has no store yet.

    `if_missing` selects whether to create the store, read it as empty, or refuse.

    Raises InvalidRequest, or ValueError for an invalid URL.
    """
    urls = split_urls(url)
    address = urls[0].rstrip("/") if len(urls) == 1 else ""
    is_one_file_url = address.startswith("file:") and is_local(address)
    if if_missing is IfMissing.CREATE or not is_one_file_url:
        return url

    folder = folder_of(address)
    if not lacks_store(folder):
        return url

    problem = f"there is no store in {folder}"
    if if_missing is IfMissing.REFUSE:
        raise InvalidRequest(f"{problem}; check the path in --url or RAFTKV_URL, and make it absolute for cron")
    if not _can_create(Path(folder)):
        # The attempt to open the store will fail, and report the exact reason.
        return url

    if if_missing is IfMissing.READ_EMPTY:
        typer.echo(printable(f"raftkv: {problem}, so it reads as empty; check the path"), err=True)
        return "memory:missing-store"

    typer.echo(printable(f"raftkv: {problem}; creating an empty one"), err=True)
    return url


def _can_create(folder: Path) -> bool:
    nearest = next((path for path in (folder, *folder.parents) if path.exists()), folder)
    return os.access(nearest, os.W_OK)
