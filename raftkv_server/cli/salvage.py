"""`raftkv salvage`: export the readable keys of a stopped node whose store is corrupt."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from raftkv_core._util.files import saving
from raftkv_core.config import Config, load_config
from raftkv_core.config.checks import is_storage_durable
from raftkv_core.errors import ConfigError, DataDirectoryError
from raftkv_core.registry import Registry
from raftkv_core.values import Record
from raftkv_server.cli.offline.salvage import Salvage
from raftkv_server.node.corruption.repair_files import RepairFiles
from raftkv_server.node.storage.non_durable_storage import FILE_NAME
from raftkv_server.process.datadir import DataDirectory, Layout, read_identity

__all__ = ["salvage"]


def salvage(
    file: Annotated[Path, typer.Argument(help="The new file, for `raftkv import`.", show_default=False)],
    config: Annotated[Path, typer.Option("--config", "-c", help="The node's configuration.", show_default=False)],
) -> None:
    """Export the keys that can still be read from a damaged store, and list those that cannot. Stop the node first.

    Use it if no member is intact, before you restore a backup: the keys may be newer than the backup. It reads only
    the store, so it also works with a damaged log, and lacks the writes of the last moments before the node failed.
    Exits with 1 if a key is missing or doubtful.
    """
    registry = Registry.discover()
    resolved = load_config(config, registry=registry).config
    if read_identity(Layout(resolved.node.data_dir)) is None:
        raise DataDirectoryError(f"{resolved.node.data_dir} holds no data; check node.data_dir in {config}")
    if file.exists():
        raise ConfigError(f"{file} exists; choose another name")

    salvaged = Salvage()
    # The two flags allow a directory in which a recovery or a migration was interrupted.
    with DataDirectory.open(resolved, recovering=True, migrating=True) as data, saving(file, replace=False) as out:
        for key, record in _read_records(salvaged, resolved, registry, data):
            out.write(_encode_line(key, record))
        trailer = {"end": True, "rows": salvaged.keys}
        out.write(msgspec.json.encode(trailer) + b"\n")

    for line in _describe(salvaged, file):
        typer.echo(line)
    if not salvaged.is_complete:
        raise typer.Exit(1)


def _read_records(
    salvaged: Salvage, config: Config, registry: Registry, data: DataDirectory
) -> Iterator[tuple[bytes, Record]]:
    """Yield the readable keys from the store's files or snapshot file, also if it was set aside for repair."""
    is_durable = is_storage_durable(config, registry)
    files = RepairFiles(data, is_durable=is_durable)
    folder = files.damaged if files.is_set_aside else files.store
    if not is_durable:
        yield from salvaged.from_file(folder / FILE_NAME)
        return
    plugin = registry.storage(config.storage.name)
    settings = registry.settings(plugin, config.storage.settings)
    yield from salvaged.from_storage(partial(registry.load(plugin), folder, settings))


def _encode_line(key: bytes, record: Record) -> bytes:
    """Encode a key as a line for `raftkv import`. Bytes that are not printable text become base64."""
    row: dict[str, Any] = {}
    for name, data in (("key", key), ("value", record.value)):
        # Invalid UTF-8 becomes surrogates, which are not printable.
        text = data.decode(errors="surrogateescape")
        if text.isprintable():
            row[name] = text
        else:
            # msgspec encodes bytes as base64.
            row[f"{name}_base64"] = data
    content_type = (record.attributes or {}).get("content_type")
    if content_type:
        row["content_type"] = content_type
    if record.lease:
        row["lease"] = f"{record.lease:x}"
    return msgspec.json.encode(row) + b"\n"


def _describe(salvaged: Salvage, file: Path) -> Iterator[str]:
    """Yield the lines of the report: keys that are corrupt, lost or unverified, and then the total exported."""
    distinct_bad_keys = dict.fromkeys(salvaged.bad_keys)
    for key in distinct_bad_keys:
        yield f"damaged: {_quote(key)}"
    for before, after in salvaged.gaps:
        yield f"unreadable: the keys between {_quote(before) or 'the start'} and {_quote(after) or 'the end'}"
    if salvaged.doubtful_keys:
        count = salvaged.doubtful_keys
        yield f"doubtful: {count:,} of the exported keys have no checksum, so some of them may be wrong"
    if salvaged.state is None:
        yield f"{file}: {salvaged.keys:,} keys; the original key count is unreadable"
    else:
        yield f"{file}: {salvaged.keys:,} of {salvaged.state.keys:,} keys, as of revision {salvaged.state.revision}"


def _quote(key: bytes) -> str:
    return repr(key.decode(errors="backslashreplace")) if key else ""
