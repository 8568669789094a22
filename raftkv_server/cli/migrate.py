"""`raftkv migrate`: switch a node to another consensus engine after `raftkv seal`, keeping its data."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftkv_core.config import Config, load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_server.cli.lazy import names_of
from raftkv_server.cli.offline.engine_migration import SealedNode
from raftkv_server.cli.offline.engine_migration import migrate as change_engine
from raftkv_server.cli.terminal import confirm_by_name
from raftkv_server.process.structured_logging import configure_logging, get_logger

__all__ = ["migrate"]


def migrate(
    config: Annotated[Path, typer.Option("--config", "-c", help="The node's configuration.", show_default=False)],
    to: Annotated[
        str | None,
        typer.Option(
            metavar="ENGINE",
            help="The consensus engine to switch to; may be the current one, as it is by default with --erase.",
            show_default=False,
            autocompletion=names_of("consensus"),
        ),
    ] = None,
    *,
    erase: Annotated[
        bool,
        typer.Option(
            "--erase",
            help="Also rewrite the store, so that no file holds what `raftkv compact` dropped. Needs disk space.",
        ),
    ] = False,
    digest: Annotated[
        str, typer.Option(help="Refuse data with any other digest; `raftkv seal` and the other nodes show it.")
    ] = "",
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Switch a stopped node to another consensus engine, or erase old values from its files.

    After `raftkv seal`, stop all nodes and run this on each of them; then set
    consensus.use in their configurations and start them. Keys, revisions, history and indexes
    are kept. If it is interrupted, run it again.
    """
    registry = Registry.discover()

    def config_for(engine_name: str) -> Config:
        return load_config(config, options={"consensus.use": engine_name}, registry=registry).config

    current = load_config(config, registry=registry).config
    if not (to or erase):
        raise ConfigError("Missing option '--to': name the consensus engine, which may be the current one")

    engine = to or current.consensus.name
    configure_logging(current.logging, node=current.node.id)

    def confirm(node: SealedNode) -> None:
        typer.echo(_describe(node, engine), err=True)
        if digest and digest.lower() != node.digest:
            raise ConfigError(
                f"the digest of this node's data is {node.digest}, not {digest.lower()}; nothing was changed. Find "
                "out which node differs before you migrate any"
            )
        confirm_by_name(node.cluster_name, yes=yes)

    was_migrated = change_engine(config_for, engine, registry, get_logger("raftkv.migrate"), confirm, erase=erase)
    if erase and not was_migrated:
        raise ConfigError(
            f"{current.node.data_dir} is not sealed (closed to writes), so this run erased nothing. Unless an "
            "earlier run did, start the nodes, run `raftkv seal`, stop them, and run this again"
        )

    summary = f"now uses {engine!r}" if was_migrated else f"already uses {engine!r} and is not sealed; nothing to do"
    if erase:
        summary += "; its log and its compacted history are erased"
    typer.echo(f"{current.node.data_dir}: {summary}")
    if current.consensus.name != engine:
        typer.echo(f'Set [consensus] use = "{engine}" in {config} before you start the node.')


def _describe(node: SealedNode, to: str) -> str:
    index, term = node.sealed
    return "\n".join(
        (
            f"{node.node_id}, cluster {node.cluster_name}: from {node.engine} to {to}",
            f"  sealed at index {index:,}, term {term}",
            f"  revision {node.revision:,}, {node.keys:,} keys, digest {node.digest}",
            "  members " + ", ".join(f"{each.node_id} ({each.address})" for each in node.members),
            f"  epoch {node.history_id} continues as {node.next_history_id}",
            "All lines but the first must be the same on every node.",
        )
    )
