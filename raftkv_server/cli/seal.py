"""`raftkv seal`: stop all writes, so that all nodes end with exactly the same data."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from raftkv_core.config import Config, load_config
from raftkv_core.errors import ConfigError
from raftkv_core.interfaces.consensus import MemberStatus
from raftkv_core.registry import Registry
from raftkv_server.cli.terminal import confirm_by_name, progress
from raftkv_server.node.writes.sealing import Sealed, members_and_seal
from raftkv_server.node.writes.sealing import seal as seal_cluster

__all__ = ["seal"]


def seal(
    config: Annotated[
        Path, typer.Option("--config", "-c", help="The configuration of a running node.", show_default=False)
    ],
    *,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Seal the cluster of a running node: it accepts no more writes, only reads.

    This is the first step of changing the consensus engine. The second is
    `raftkv migrate`, run on each node after all have stopped. A seal cannot be
    undone in any other way. Run the command again to see which members have
    the seal.
    """
    resolved = load_config(config, registry=Registry.discover()).config
    with progress("checking the cluster"):
        members, sealed = asyncio.run(members_and_seal(resolved))

    if sealed is None:
        observers = [each.node_id for each in members if each.role == "observer"]
        if observers:
            raise ConfigError(
                f"observers cannot be migrated to another engine; first promote or remove {', '.join(observers)}"
            )

        typer.echo(
            f"Cluster {resolved.cluster.name} will accept no writes until you have stopped and migrated all of its "
            "nodes. This cannot be undone.",
            err=True,
        )
        confirm_by_name(resolved.cluster.name, yes=yes)
        with progress("sealing the cluster"):
            sealed = asyncio.run(seal_cluster(resolved))

    with progress("checking which members have the seal"):
        members, _sealed = asyncio.run(members_and_seal(resolved))
    typer.echo(_describe(resolved, sealed, members))


def _describe(config: Config, sealed: Sealed, members: Sequence[MemberStatus]) -> str:
    return "\n".join(
        (
            f"cluster {config.cluster.name} is sealed at index {sealed.index:,}, term {sealed.term}: "
            f"revision {sealed.revision:,}, digest {sealed.digest}",
            *(f"  {member.node_id}: {_seal_progress(member, sealed)}" for member in members),
            "Stop all nodes when every member has the seal, then on each: raftkv migrate --config CONFIG --to ENGINE",
        )
    )


def _seal_progress(member: MemberStatus, sealed: Sealed) -> str:
    if member.match_index is None:
        return "unknown; run this again"
    if member.match_index >= sealed.index:
        return "has the seal"
    return f"lacks {sealed.index - member.match_index:,} entries; run this again"
