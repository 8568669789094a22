"""`raftkv recover`: start a new cluster from one node after the majority of the old one is lost for good."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Final

import typer

from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_server.cli.backup import MinRevision, ShortRevisions
from raftkv_server.cli.offline.recovery import Survivor
from raftkv_server.cli.offline.recovery import recover as make_cluster
from raftkv_server.cli.terminal import confirm_by_name
from raftkv_server.process.structured_logging import configure_logging, get_logger

__all__ = ["recover"]

_HOW_TO_CHOOSE: Final = (
    "Among several survivors, choose the one whose log ends with the highest term, and then with the highest index. "
    "But terms do not count after a rollback of disks: then compare only the nodes that served clients last, and "
    "keep the other nodes' data, which may have other writes."
)


def recover(
    config: Annotated[
        Path,
        typer.Option("--config", "-c", help="The configuration of the surviving node.", show_default=False),
    ],
    *,
    force_new_cluster: Annotated[
        bool, typer.Option("--force-new-cluster", help="Create the cluster. Without it, only show the node's data.")
    ] = False,
    accept_damage: Annotated[
        bool, typer.Option("--accept-damage", help="Go on even if the node's data is corrupt or has diverged.")
    ] = False,
    min_revision: MinRevision = None,
    short_revisions: ShortRevisions = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the node's data as JSON.")] = False,
) -> None:
    """Make a stopped node the only member of a new cluster, with its data.

    Use this only when the majority of the members is lost for good, or is
    refused because its disks were put back to an earlier state: every
    acknowledged write that did not reach this node is lost. If several nodes
    survive, choose the one whose log ends with the highest term, and among
    those the one with the highest index. Terms do not count after a rollback
    of disks: then compare only the nodes that served clients last.

    The node's data is verified first. New revisions start far above the old
    ones. They are derived from the clock: if it is behind the data,
    --min-revision is required.
    """
    registry = Registry.discover()
    resolved = load_config(config, registry=registry).config
    configure_logging(resolved.logging, node=resolved.node.id)

    def confirm(survivor: Survivor) -> None:
        """Show the node's data before any change. Without --force-new-cluster, the command ends here."""
        if as_json and not force_new_cluster:
            typer.echo(_HOW_TO_CHOOSE, err=True)
            _print_json(survivor)
            raise typer.Exit
        typer.echo(_describe(survivor), err=True)
        if not force_new_cluster:
            raise ConfigError(
                "nothing was changed without --force-new-cluster. Compare the other surviving nodes, then pass that "
                "flag on the one that you choose"
            )
        confirm_by_name(survivor.cluster_name, yes=yes)

    survivor = make_cluster(
        resolved,
        registry,
        get_logger("raftkv.recover"),
        confirm,
        min_revision=min_revision,
        short=short_revisions,
        accept_damage=accept_damage,
    )
    if as_json:
        _print_json(survivor)
        return

    if survivor is None:
        summary = "completed an interrupted recovery"
    else:
        summary = f"{survivor.keys:,} keys as of {survivor.revision:,}"
    typer.echo(
        f"{resolved.node.data_dir}: {summary}; start the node with `raftkv serve {config}`, and check its data. "
        "Then add other nodes, with new ids and new data directories"
    )


def _print_json(survivor: Survivor | None) -> None:
    """Print the node's data summary as JSON; `null` if this run only completed an interrupted recovery."""
    facts = None
    if survivor is not None:
        facts = {
            "node_id": survivor.node_id,
            "history_id": survivor.history_id,
            "revision": survivor.revision,
            "keys": survivor.keys,
            "log_index": survivor.last.index,
            "log_term": survivor.last.term,
        }
    typer.echo(json.dumps(facts))


def _describe(survivor: Survivor) -> str:
    return "\n".join(
        (
            f"{survivor.node_id}, cluster {survivor.cluster_name}, epoch {survivor.history_id or 'none'}",
            f"  revision {survivor.revision:,}, {survivor.keys:,} keys, applied up to {survivor.applied:,}",
            f"  the log ends at {survivor.last.index:,}, term {survivor.last.term}",
            _HOW_TO_CHOOSE,
            "The new cluster starts with this data and this node as its only member. Acknowledged writes that are "
            "not in this log are lost.",
            "Never start the other members on their old data: the new cluster refuses them. Move their data "
            "directories aside, and keep them until you have checked the new cluster's data: a node that ended with "
            "`logs have diverged` has writes that the others lack.",
        )
    )
