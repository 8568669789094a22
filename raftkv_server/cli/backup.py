"""`raftkv backup` and `raftkv restore`: save a node's data to a file, and load it again."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from raftkv_client.cli.printing import printable
from raftkv_client.cli.progress_bar import progress_bar
from raftkv_core.config import Config, load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_server._util.backup_destination import refuse_special_file
from raftkv_server._util.scratch_folders import scratch_folder
from raftkv_server.node.storage.backup import Backup, read_backup, read_members
from raftkv_server.node.storage.backup import backup as make_backup
from raftkv_server.node.storage.backup import restore as make_restore
from raftkv_server.node.storage.restore_clock_check import moment
from raftkv_server.process.signals import exiting_on_sigterm

__all__ = ["MinRevision", "ShortRevisions", "backup", "fewer_members", "restore"]

ConfigPath = Annotated[
    Path, typer.Option("--config", "-c", help="The node's configuration file.", show_default=False)
]

MinRevision = Annotated[
    int | None,
    typer.Option(
        "--min-revision",
        help="Start above this revision: the highest that any cluster with this data has reached.",
        min=0,
        # Larger numbers lose digits in programs that read JSON numbers as floats.
        max=(1 << 53) - 1,
        show_default=False,
    ),
]

ShortRevisions = Annotated[
    bool,
    typer.Option(
        "--short-revisions",
        help="Keep revisions below 10^14, for clients in Lua such as APISIX. Fencing tokens stay safe only if no "
        "cluster with this data was restored or recovered without this option, or averaged over 16,384 writes a "
        "second.",
    ),
]


def backup(
    file: Annotated[
        Path, typer.Argument(help="Where to write the backup; - is standard output.", show_default=False)
    ],
    *,
    config: Annotated[
        Path | None,
        typer.Option("--config", "-c", help="The configuration file of a node on this machine.", show_default=False),
    ] = None,
    url: Annotated[
        str,
        typer.Option(
            "--url",
            envvar="RAFTKV_MANAGEMENT_URL",
            help="Without --config: the management address of a node, or of several; or file:FOLDER, which may also "
            "be in RAFTKV_URL.",
            show_default=False,
        ),
    ] = "",
    token_file: Annotated[
        Path | None,
        typer.Option(
            "--token-file",
            envvar=["RAFTKV_MANAGEMENT_TOKEN_FILE", "RAFTKV_TOKEN_FILE"],
            help="File that contains a token with the permission backup, for --url.",
            show_default=False,
        ),
    ] = None,
    ca_file: Annotated[
        Path | None,
        typer.Option(
            "--ca-file", envvar="RAFTKV_CA_FILE", help="CA certificates (PEM) to trust for https.", show_default=False
        ),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
    stale: Annotated[
        bool, typer.Option("--stale", help="Back up this node's data even if it may lack acknowledged writes.")
    ] = False,
) -> None:
    """Save a running node's data to a file. The node keeps serving.

    On the node's machine, pass --config. From any other, pass --url; that takes the permission backup.

    The backup contains every write that was acknowledged before the command began. A node that cannot reach a
    majority of the members cannot guarantee that; it refuses, unless --stale is given.

    The file appears once it is complete and synced. It holds the data as of one moment, and the idempotency keys.
    Older values cannot be read after a restore, but the file contains them as long as the store keeps them, deleted
    values included: protect the file like the data.
    """
    to_stdout = str(file) == "-"
    if not to_stdout:
        refuse_special_file(file, "name a regular file, or pass - to write to standard output")
    exists_error = ConfigError(f"{file} exists; choose another file, or pass --force")
    if file.exists() and not force and not to_stdout:
        raise exists_error
    client_url = os.environ.get("RAFTKV_URL", "")
    if not url and client_url.startswith("file:"):
        # Only a local store's URL can serve as the default: a cluster serves backups on another port than clients.
        url = client_url
    if not (config or url):
        raise ConfigError("Missing option '--config', or '--url' for a node on another machine")

    with exiting_on_sigterm(), _backup_path(file, to_stdout=to_stdout) as path:
        try:
            with progress_bar("backup") as progress:
                if config:
                    resolved, _registry = _load_config_and_plugins(config)
                    saved = asyncio.run(make_backup(resolved, path, progress, stale=stale, replace=force))
                else:
                    from raftkv_server.cli.backup_download import download  # noqa: PLC0415 - imports the client

                    saved = download(url, token_file, ca_file, path, progress, stale=stale, replace=force)
        except FileExistsError:
            # Another backup has created the file since the check above.
            raise exists_error from None

        if to_stdout:
            with path.open("rb") as complete_backup:
                shutil.copyfileobj(complete_backup, sys.stdout.buffer)

    _print_summary(saved, file, to_stdout=to_stdout)


@contextmanager
def _backup_path(file: Path, *, to_stdout: bool) -> Iterator[Path]:
    """Yield where to write the backup. Standard output gets only a complete one, so that needs a temporary file."""
    if not to_stdout:
        yield file
        return
    with scratch_folder() as folder:
        yield Path(folder, "backup")


def _print_summary(saved: Backup, file: Path, *, to_stdout: bool) -> None:
    """Describe a new backup, on standard error if the backup itself went to standard output."""
    header = saved.header
    about = f"revision {header.revision}, {header.length_bytes:,} bytes, cluster {header.cluster_id.hex()}"
    typer.echo(f"{'backup' if to_stdout else file}: {about}", err=to_stdout)
    _print_freshness(saved, err=to_stdout)


def restore(
    file: Annotated[Path, typer.Argument(help="A backup.", show_default=False)],
    config: ConfigPath,
    min_revision: MinRevision = None,
    short_revisions: ShortRevisions = False,
) -> None:
    """Create a data directory from a backup; then start the node with `raftkv serve` and the same configuration.

    The data directory must be empty. If the members of a cluster start together (`cluster.members`), run this on each
    of them, with the same file and the same options. New revisions start far above those in the
    backup, so older revisions cannot be read, and nodes that still hold the old data cannot join. The new revisions
    are derived from the clock: if it is behind the backup's, --min-revision is required.
    """
    resolved, registry = _load_config_and_plugins(config)
    with progress_bar("restore") as progress:
        meta = make_restore(resolved, registry, file, progress, min_revision=min_revision, short=short_revisions)

    typer.echo(f"{resolved.node.data_dir}: {meta.state.keys:,} keys as of revision {meta.state.revision}")
    _print_freshness(read_backup(file))
    has_revision_options = short_revisions or min_revision is not None
    _print_next_steps(resolved, file, has_revision_options=has_revision_options)


def _print_next_steps(resolved: Config, file: Path, *, has_revision_options: bool) -> None:
    """After a restore, tell the operator what to do on the other nodes, and how to start the cluster."""
    if resolved.node.auto_join:
        typer.echo("Start this node; it bootstraps the cluster. Restore no other node: the empty ones join it.")
        return

    other_members = [node_id for node_id in resolved.cluster.members if node_id != resolved.node.id]
    if other_members:
        how = ", with the same options," if has_revision_options else ""
        typer.echo(f"Restore the same file on {', '.join(other_members)} too{how} before you start the nodes.")

    if not resolved.node.bootstrap:
        unless = " If another member has it, change nothing here." if other_members else ""
        typer.echo(f"For the first start, one node needs node.bootstrap = true, or BOOTSTRAP=true.{unless}")

    advice = _members_advice([resolved.node.id, *other_members], read_members(file))
    if advice:
        typer.echo(f"warning: {advice}", err=True)


def _members_advice(listed: list[str], members: list[str]) -> str:
    """Return a warning if the `listed` nodes are not the `members` of the backup's cluster.

    Configuration files do not track membership changes.
    """
    remedy = (
        "list the nodes that you restore in cluster.members of each file before you start them; you need not "
        "restore again. For a cluster from `raftkv init`, use `raftkv init FOLDER --restore` instead"
    )
    fewer = fewer_members(len(listed), members)
    if fewer:
        return f"{fewer}. Unless you want that, {remedy}"

    former = [node_id for node_id in listed if node_id not in members]
    if 0 < len(former) < len(listed):
        return (
            f"the restored cluster starts only when {', '.join(former)} responds, which was not in the backup's "
            f"cluster. If it is gone, {remedy}"
        )

    return ""


def fewer_members(count: int, members: list[str]) -> str:
    """Return a warning if a restored cluster of `count` is smaller than that of its backup; otherwise ""."""
    if count >= len(members):
        return ""
    named = printable(", ".join(members))
    return f"the backup's cluster had {len(members)} members ({named}), but the restored one will have only {count}"


def _print_freshness(backup: Backup, *, err: bool = False) -> None:
    """Print which acknowledged writes the backup may lack, if it was made with --stale."""
    if backup.label is None:
        return
    made_s, complete_s = backup.label
    made = f"The backup was made at {moment(made_s)} on a node that could not reach a majority"
    if complete_s == made_s:
        typer.echo(f"The backup has every write that was acknowledged before {moment(made_s)}.", err=err)
    elif complete_s is not None:
        typer.echo(f"{made}, and may lack writes that were acknowledged after {moment(complete_s)}.", err=err)
    else:
        typer.echo(f"{made} or was copying from etcd, and may lack acknowledged writes of any age.", err=err)


def _load_config_and_plugins(path: Path) -> tuple[Config, Registry]:
    registry = Registry.discover()
    return load_config(path, registry=registry).config, registry
