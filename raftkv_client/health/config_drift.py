"""Compares the members' plugins, their versions and their options, by the checksums in each status."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final, Literal

from raftkv_client.health.models import Finding, Status, Survey, listed

__all__ = ["findings"]

STARTING_S: Final = 30.0
"""The uptime below which a node's services may not have reported to it yet."""
_KINDS: Final = {
    "service": ("{}_members", "service", ", so its work may stop while such a member leads"),
    "sign_in": ("sign_ins", "sign-in", ", so its tokens are refused there"),
    "write_check": ("write_checks", "write check", ", so puts there are not checked"),
}
"""For each kind of plugin that must match on all members: check name, display name, and the effect if it is
missing.
"""

Tables = Mapping[str, Mapping[str, str]]


def findings(survey: Survey) -> Iterator[Finding]:
    """Report plugins and options that differ between members.

    Differences that may be intended get only the severity `note`.
    """
    checksums = {node_id: status.get("shared_options", {}) for node_id, status in survey.answers.items()}
    already_compared: tuple[str, ...] = ()
    if not all(checksums.values()):  # some statuses lack them, so compare services and write checks by other fields
        already_compared = ("service.", "write_check.")
        yield from _compare({node_id: _checks(status) for node_id, status in survey.answers.items()})
        services_by_node = {}
        for node_id, status in survey.answers.items():
            services = _services(status)
            if services or status.get("uptime_s", 0) > STARTING_S:
                services_by_node[node_id] = services
        yield from _compare(services_by_node)

    yield from _compare({node_id: tables for node_id, tables in checksums.items() if tables}, already_compared)


def _checks(status: Status) -> Tables:
    """Return a node's write-validation plugins from its status, in the form in which members are compared.

    This is for release 0.1.4 and for non-admins, whose statuses have no checksums of the options.
    """
    return {f"write_check.{name}": {"": each} for name, each in status.get("write_checks", {}).items()}


def _services(status: Status) -> Tables:
    return {f"service.{name}": {} for name in status.get("figures", {}).get("services", ())}


def _compare(members: Mapping[str, Tables], skipped: tuple[str, ...] = ()) -> Iterator[Finding]:
    """Report each table that some members lack, or whose options differ. `skipped` are prefixes of names."""
    for table in sorted({name for tables in members.values() for name in tables if not name.startswith(skipped)}):
        kind, _, name = table.partition(".")
        check, noun, effect = _KINDS.get(kind, ("shared_options", kind, ""))
        severity: Literal["warning", "note"] = "warning" if kind in _KINDS else "note"
        subject = f"the {noun} {name!r}" if name else f"[{table}]"
        having = {node_id: tables[table] for node_id, tables in members.items() if table in tables}
        lacking = [node_id for node_id in members if node_id not in having]
        if lacking:
            summary = f"{subject} does not run on {listed(lacking)}{effect}"
            remedy = f"Add {name!r} to [{kind}] use there, and restart"
            yield Finding(check.format(name), severity, None, summary, remedy)

        common_keys = set.intersection(*map(set, having.values()))  # a newer release may have more options
        differing_keys = sorted(key for key in common_keys if len({options[key] for options in having.values()}) > 1)
        if differing_keys:
            nodes_by_values = defaultdict(list)
            for node_id, options in having.items():
                nodes_by_values[tuple(options[key] for key in differing_keys)].append(node_id)
            versus = " versus ".join(map(listed, nodes_by_values.values()))
            summary = f"{subject} has different settings or versions: {versus}"
            if all(differing_keys):  # the key from `_checks` has no name
                summary += f", in {listed(differing_keys)}"
            remedy = f"Give all members the same plugins and the same [{table}], and restart them"
            yield Finding(check.format(name), severity, None, summary, remedy)
