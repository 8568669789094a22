"""The `raftkv begin` command, which refuses to bootstrap if it finds evidence of an earlier cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import typer
from raftkv_backup import cli_operations

from raftkv_core.config import Config, load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_ops.backup_source import SERVICE
from raftkv_server.cli.terminal import confirm_by_name
from raftkv_server.node.join import find_member
from raftkv_server.process.datadir import Layout

__all__ = ["begin", "describe_backups"]


def begin(
    config: Annotated[
        Path | None,
        typer.Option("--config", "-c", help="The node's configuration file. Default: only the environment."),
    ] = None,
    *,
    anew: Annotated[
        bool, typer.Option("--anew", help="Bootstrap an empty cluster although the backups have a cluster.")
    ] = False,
    node: Annotated[str | None, typer.Option(metavar="ID", help="Refuse unless the node has this id.")] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Bootstrap an empty cluster at a node with `node.auto_join`; the other nodes then join it.

    Run this once, on one node. A running node does so within seconds, a stopped
    one at its next start. The command refuses if the node has been a member, if
    a member answers at `node.join_addr`, or if the backups' target has a cluster
    or cannot be read. It cannot know of members that are down.
    """
    resolved = load_config(config, registry=Registry.discover()).config
    node_config = resolved.node
    data_directory = Layout(node_config.data_dir)
    if not node_config.auto_join and config is None:
        raise ConfigError("the environment does not set node.auto_join; pass the node's config file with --config")
    if not node_config.auto_join:
        raise ConfigError("`raftkv begin` needs node.auto_join; without it, bootstrap with node.bootstrap = true")
    if node is not None and node != node_config.id:
        raise ConfigError(f"this command was meant for node {node}, but ran on another node; nothing was changed")
    if data_directory.has_joined():
        raise ConfigError(
            f"{node_config.id} already belongs to a cluster; nothing was changed. If quorum is lost, use "
            "`raftkv recover`"
        )

    address = asyncio.run(find_member(node_config))
    if address:
        raise ConfigError(
            f"a member of a cluster answers at {address}; nothing was changed. This node joins it once a majority "
            "runs. If the majority is lost, run `raftkv recover` on a survivor"
        )

    backups = "" if anew else describe_backups(resolved)
    if backups:
        raise ConfigError(
            f"{backups}; nothing was changed. Restore it with `raftkv backups fetch` and `raftkv restore`, or pass "
            "--anew to start without its data"
        )

    typer.echo("If an earlier cluster is only down, its members and this one will never merge.", err=True)
    confirm_by_name(resolved.cluster.name, yes=yes)
    data_directory.request_bootstrap()
    typer.echo(
        f"the node on {data_directory.path} bootstraps the cluster {resolved.cluster.name}, as soon as it runs"
    )


def describe_backups(config: Config) -> str:
    """Return a message if the configured backup target has backups of an earlier cluster; otherwise "".

    Raises RaftkvError if the target cannot be read.
    """
    for service in config.extensions.get("service", ()):
        if service.name != SERVICE:
            continue
        target = service.settings["target"]
        credentials = service.settings["credentials_file"]
        # Each bootstrap or restore of a cluster begins an epoch, which has its own backups.
        epoch_ids = cli_operations.list_epoch_ids(target, Path(credentials) if credentials else None)
        if epoch_ids:
            short_ids = ", ".join(epoch_id[:8] for epoch_id in epoch_ids)
            return f"{target} has backups of an earlier cluster (epoch {short_ids})"
    return ""
