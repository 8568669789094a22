"""`raftkv status`: the state of a cluster, as one of its nodes sees it."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from typing import Annotated, Any, Final

import typer

from raftkv_client.cli.cluster.member_statuses import ask_locally, ask_node, suggesting_config
from raftkv_client.cli.connection_options import Config, Connect, client_command
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_table, printable
from raftkv_client.cli.progress_bar import copy_text, duration
from raftkv_client.health import Survey, report, size

__all__ = ["status"]

_UNITS: Final = (("days", 86_400), ("h", 3_600), ("min", 60))


@client_command
def status(
    connect: Connect,
    context: typer.Context,
    *,
    config: Config = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the node's whole status as JSON, with the rest under `cluster`.")
    ] = False,
) -> None:
    """Show the cluster: its members with role, lag, release and disk, and what is wrong."""
    if config:
        survey = ask_locally(context, config)
    else:
        with suggesting_config("status"), connect(if_missing=IfMissing.REFUSE) as db:
            survey = ask_node(db)

    health = report(survey)
    node_status = survey.own
    if as_json:
        typer.echo(json.dumps({**node_status, "cluster": health}, indent=2))
        return

    print_table([*_summary_rows(node_status), *_backup_rows(health["backups"])])
    if health["members"]:
        _print_members(health["members"], survey)
    if health["state"] != "ok":
        _print_problems(health["findings"])


def _print_members(members: list[dict[str, Any]], survey: Survey) -> None:
    """Print the table of members, and the progress of each snapshot that a member is receiving."""
    typer.echo()
    rows = [_member_row(member, is_unreachable=member["node_id"] in survey.unreachable) for member in members]
    print_table(rows, ("member", "address", "role", "state", "lag", "release", "used", "free"))
    for member in members:
        snapshot_transfer = member["copy"]
        if snapshot_transfer:
            typer.echo(printable(f"{member['node_id']}: {copy_text(snapshot_transfer)}"))


def _print_problems(findings: list[dict[str, Any]]) -> None:
    """Print the findings that need action."""
    typer.echo()
    print_table([(each["severity"].upper(), each["summary"]) for each in findings if each["severity"] != "note"])
    typer.echo("`raftkv doctor` says what to do.")


def _summary_rows(own: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the label and value of each summary line for `own`, the status of the queried node."""
    reasons = "; ".join(own.get("reasons", ()))
    state = "ready" if own.get("ready") else f"not ready: {reasons or 'no reason given'}"
    facts = [
        ("cluster", f"{own.get('cluster_name')} {own.get('cluster_id')}"),
        ("leader", f"{own.get('leader') or 'none'} in term {own.get('term')}"),
        ("node", f"{own.get('node_id')}, {own.get('role')}, {state}"),
        (
            "revision",
            f"{own.get('revision')} (history from {own.get('compacted_revision')}{_format_history_age(own)})",
        ),
        ("applied index", str(own.get("applied_index"))),
        ("digest", str(own.get("digest"))),
        ("storage", str(own.get("storage"))),
        ("consensus", str(own.get("consensus"))),
        ("version", f"{own.get('version')} {own.get('commit', '')}".strip()),
        ("format", str(own.get("format"))),
    ]

    scrub = own.get("scrub")
    if scrub:
        facts.append(("scrub", _describe_scrub(scrub)))

    python = own.get("python")
    if python:
        build = "optimised" if python["optimised"] else "unoptimised"
        facts.append(("python", f"{python['version']}, {build} build"))
    return facts


def _describe_scrub(scrub: Mapping[str, Any]) -> str:
    last = "none has finished yet"
    if scrub["ended_s"] is not None:
        ended = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(scrub["ended_s"]))
        last = f"ended {ended}, found {'damage' if scrub['damage'] else 'no damage'}"
    return f"{last}; one is running" if scrub["state"] == "running" else last


def _backup_rows(backups: Mapping[str, Any] | None) -> list[tuple[str, str]]:
    """Return the summary row about backups as a list, which is empty if the cluster reports none."""
    if backups is None:
        return []
    unsaved_s = backups["unsaved_s"]
    full_age_s = backups["full_age_s"]
    changes = f"changes of the last {duration(max(1, unsaved_s))} are not uploaded" if unsaved_s else "up to date"
    full = "no full backup yet" if full_age_s is None else f"the last full backup is {duration(full_age_s)} old"
    return [("backups", f"{changes}; {full}")]


def _format_history_age(own: Mapping[str, Any]) -> str:
    """Format the age of the oldest retained revision, as in ", 3 h back"; "" if the node does not report it."""
    reach_s = own.get("history", {}).get("reach_s")
    if reach_s is None:
        return ""
    unit, unit_s = next((each for each in _UNITS if reach_s >= 2 * each[1]), ("s", 1))
    return f", {reach_s // unit_s} {unit} back"


def _member_row(member: Mapping[str, Any], *, is_unreachable: bool) -> list[str]:
    """Return a member's cells for the table. A dash stands for an unknown value."""
    role = member["role"] or "-"
    state = "AWAY" if is_unreachable else _describe_state(member)
    lag = "-" if member["lag"] is None or is_unreachable else f"{member['lag']:,}"
    release = member["release"] or "-"
    used = _format_space(member["used_bytes"])
    free = _format_space(member["free_bytes"])
    return [member["node_id"], member["address"], role, state, lag, release, used, free]


def _describe_state(member: Mapping[str, Any]) -> str:
    """Describe a member's readiness; if it did not send its status, only whether it is connected."""
    if not member["answered"]:
        return "connected" if member["reachable"] else "-"
    state = "ready" if member["ready"] else "not ready"
    if member["impairment"]:
        state += f", impaired ({member['impairment']['reason']})"
    return state


def _format_space(size_bytes: int | None) -> str:
    return "-" if size_bytes is None else size(size_bytes)
