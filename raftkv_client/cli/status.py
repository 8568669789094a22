"""`raftkv status`: the state of a node and its cluster."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from raftkv_client.cli.asking import Connect, client_command, document
from raftkv_client.cli.printing import print_table

__all__ = ["status"]


@client_command
def status(
    connect: Connect,
    as_json: Annotated[bool, typer.Option("--json", help="Print everything, as JSON.")] = False,
) -> None:
    """Show a node's status."""
    with connect() as db:
        found = db.ask("GET", "/v1/status", read=document)
    if as_json:
        typer.echo(json.dumps(found, indent=2))
    else:
        print_table(_facts(found))


def _facts(document: dict[str, Any]) -> list[tuple[str, str]]:
    """The most important facts of a status document."""
    reasons = "; ".join(document.get("reasons", ()))
    state = (
        f"ready{', see alarms' if document.get('alarms') else ''}"
        if document.get("ready")
        else f"not ready: {reasons or 'no reason given'}"
    )
    members = ", ".join(f"{member['node_id']} ({member['address']})" for member in document.get("members", ()))
    facts = [
        ("node", f"{document.get('node_id')}, {document.get('role')}, {state}"),
        ("leader", f"{document.get('leader') or 'none'} in term {document.get('term')}"),
        ("members", members),
        ("revision", f"{document.get('revision')} (history from {document.get('compacted_revision')})"),
        ("applied index", str(document.get("applied_index"))),
        ("digest", str(document.get("digest"))),
        ("storage", str(document.get("storage"))),
        ("consensus", str(document.get("consensus"))),
        ("cluster", f"{document.get('cluster_name')} {document.get('cluster_id')}"),
        ("version", f"{document.get('version')} {document.get('commit', '')}".strip()),
    ]
    if python := document.get("python"):  # missing from nodes of the first release
        facts.append(("python", f"{python['version']}, {'' if python['optimised'] else 'un'}optimised build"))
    if alarms := document.get("alarms"):
        facts.append(("alarms", "; ".join(alarms)))
    if warnings := document.get("warnings"):  # they include the insecure listeners
        facts += [("WARNING", warning) for warning in warnings]
    elif insecure := document.get("insecure_listeners"):
        facts.append(("open to the network", ", ".join(insecure)))
    return facts
