"""`raftkv shrink`: rewrite a stopped node's store, to give its free pages back to the file system."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftkv_client.cli.progress_bar import progress_bar
from raftkv_client.health import size
from raftkv_core.config import load_config
from raftkv_core.config.checks import is_storage_durable
from raftkv_core.errors import DataDirectoryError
from raftkv_core.registry import Registry
from raftkv_server.cli.offline.stopped_node import rewrite_store
from raftkv_server.process.datadir import DataDirectory, Layout, read_identity

__all__ = ["shrink"]


def shrink(
    config: Annotated[Path, typer.Option("--config", "-c", help="The node's configuration.", show_default=False)],
) -> None:
    """Give the space of deleted data back to the file system. Stop the node first; the others keep serving.

    It copies the store into a new file, so the disk needs room for the data that is left. Keys, history and the log
    are kept; to drop the history too, run `raftkv compact` before you stop the node. If it is interrupted, the node
    starts with the old file or the new one.
    """
    registry = Registry.discover()
    resolved = load_config(config, registry=registry).config
    folder = resolved.node.data_dir
    if read_identity(Layout(folder)) is None:
        raise DataDirectoryError(f"{folder} holds no data to shrink; check node.data_dir in {config}")

    if not is_storage_durable(resolved, registry):
        typer.echo(f"{folder}: storage {resolved.storage.name!r} keeps no free space in files; nothing to do")
        return

    with DataDirectory.open(resolved) as data, progress_bar("shrinking") as progress:
        before = _disk_bytes(data.storage)
        rewrite_store(resolved, registry, data, progress)
        after = _disk_bytes(data.storage)
    typer.echo(f"{folder}: the store took {size(before)}, and now takes {size(after)}")


def _disk_bytes(folder: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in folder.rglob("*"))
