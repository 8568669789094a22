"""Health checks that compare members: quorum, lag, data, releases, and the addresses in each configuration."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from datetime import timedelta
from typing import Final

from raftkv_client.health.models import Finding, Survey, figure, listed

__all__ = ["findings", "without_settled_alarms"]

LAG_ENTRIES_MAX: Final = 10_000
BEHIND_S_MAX: Final = 60.0
"""Both thresholds match the alert `RaftkvMemberLags`."""
CLOCK_SKEW_S_MAX: Final = 5.0
NEWEST_FORMAT: Final = 10


def findings(survey: Survey) -> Iterator[Finding]:
    """Run all checks of this module."""
    for check in (_quorum, _own_link, _absences, _spare_members, _lag, _digests, _releases, _configured_members):
        yield from check(survey)
    yield from _zones(survey)
    yield from _clocks(survey)


def _quorum(survey: Survey) -> Iterator[Finding]:
    """Report that the queried member reaches no majority, or knows no leader."""
    voters = survey.voters
    away = survey.away
    up = len(voters) - len(away)
    needed = len(voters) // 2 + 1
    if voters and up < needed:
        reported = (each for status in survey.answers.values() for each in status["findings"])
        if any((each["check"], each["severity"]) == ("rolled_back", "critical") for each in reported):
            remedy = "Start the members that are not refused. A refused member has lost acknowledged writes"
        elif any(each in _other_nodes(survey) or _has_other_directory(survey, each) for each in away):
            remedy = "Follow the warnings below: a node with other data, which may be newer, answered for a member"
        else:
            remedy = f"Start {listed(away)}, or repair the network. Nothing acknowledged is lost"

        noun = "members"
        last_resort = "stop a surviving node and run `raftkv recover` there"
        if survey.observers:
            noun = "voters"
            last_resort = f"run `raftkv deploy FOLDER --take-over ZONE`; or without a folder, {last_resort}"

        yield Finding(
            "quorum",
            "critical",
            None,
            f"{survey.asked} reaches {up} of {len(voters)} {noun}, and a majority is {needed}: writes and default "
            "reads fail",
            f"{remedy}. Only if a majority never returns, {last_resort}",
        )
    elif not survey.leader:
        yield Finding(
            "quorum",
            "critical",
            None,
            f"{survey.asked} knows no leader: writes and default reads fail",
            "An election takes a few seconds. If this persists, the nodes' logs say why",
        )


def _zones(survey: Survey) -> Iterator[Finding]:
    """Warn if the voters span several zones, but one zone has so many that its failure would stop the cluster."""
    zones = Counter(filter(None, (survey.answers.get(each, {}).get("zone") for each in survey.voters)))
    for zone, count in zones.most_common(1):
        if len(zones) > 1 and 2 * count >= len(survey.voters):
            summary = f"the zone {zone!r} has {count} of {len(survey.voters)} members: its failure stops the cluster"
            yield Finding("zones", "warning", None, summary, "Spread the members over three zones or more")


def _clocks(survey: Survey) -> Iterator[Finding]:
    """Report each member whose clock differs from at least half of all clocks, beyond what latency explains."""
    # For each member: the earliest and the latest time that its clock can have shown when the survey began.
    clocks = {name: status["survey_start_s"] for name, status in survey.answers.items() if "survey_start_s" in status}
    for node_id, (earliest_s, latest_s) in clocks.items():
        ahead_s = {other: earliest_s - bounds[1] for other, bounds in clocks.items()}
        behind_s = {other: bounds[0] - latest_s for other, bounds in clocks.items()}
        for direction, skews_s in (("ahead of", ahead_s), ("behind", behind_s)):
            others = [other for other, skew_s in skews_s.items() if skew_s > CLOCK_SKEW_S_MAX]
            if 2 * len(others) >= len(clocks):
                skew = timedelta(seconds=round(min(skews_s[other] for other in others)))
                summary = f"the clock of {node_id} is {skew} {direction} {listed(others)}"
                remedy = "Synchronize the clocks with NTP: tokens, certificates and backups depend on them"
                yield Finding("clocks", "warning", node_id, summary, remedy)


def _spare_members(survey: Survey) -> Iterator[Finding]:
    """Report a cluster that survives no further failure, or has a useless even number of voters."""
    count = len(survey.voters)
    away = survey.away
    spare = (count - 1) // 2 - len(away)
    add = "raftkv members add NEW_ID HOST:PORT"
    if away and spare == 0:
        summary = f"{count - len(away)} of {count} members are up: one more failure stops the cluster"
        yield Finding("spare_members", "warning", None, summary, f"Restart no other node until {away[0]} is back")
    elif count == 1 and survey.observers:
        summary = "there is only one voter: if it fails, writes stop; if its disk is lost, so are the latest"
        yield Finding("spare_members", "note", None, summary, "Run three voters; an observer can be promoted")
    elif count == 1:
        summary = "there is only one member: if it fails, the store is down; if its disk is lost, so is the data"
        yield Finding("spare_members", "note", None, summary, "Make backups, or run three members")
    elif count == 2:
        summary = "there are two members: a failure of either stops the cluster"
        yield Finding("spare_members", "warning", None, summary, "Add a third member", add)
    elif count and count % 2 == 0:
        summary = f"{count} members survive no more failures than {count - 1}"
        yield Finding("spare_members", "note", None, summary, "Add or remove one member")


def _other_nodes(survey: Survey) -> dict[str, Mapping[str, str]]:
    """Return, by member id, the findings that a different node is using that member's address or id."""
    told = (each for status in survey.answers.values() for each in status["findings"])
    return {each["member"]: each for each in told if each["check"] == "other_node"}


def _has_other_directory(survey: Survey, node_id: str) -> bool:
    """Whether the queried node is not ready because it refuses the data directory of this member."""
    refusal = f" {node_id} is a member with another data directory"
    return any(refusal in reason for reason in survey.own.get("reasons", ()))


def _absent_voter(survey: Survey, node_id: str, address: str) -> Finding:
    """Return the warning about a voter that cannot be reached."""
    other = _other_nodes(survey).get(node_id)
    if survey.statuses.get(node_id):
        summary = f"{node_id} runs, but {survey.leader or survey.asked} cannot reach it at {address}"
        remedy = "Check the network between the members, and their secrets and certificates; its log says more"
        if other is not None:
            remedy = "Another finding names the cause"
        return Finding("member_away", "warning", node_id, summary, remedy)

    if other:
        summary = f"{node_id} is unavailable: {other['summary']}"
        return Finding("member_away", "warning", node_id, summary, other["remedy"], other["command"])

    if _has_other_directory(survey, node_id):
        summary = f"{node_id} is unavailable: it last answered {survey.asked} with another data directory"
        remedy = (
            "Keep all data, and start all members, each on its newest volume. "
            f"If {node_id} has lost its disk and was not added again, replace it once there is a leader"
        )
        return Finding("member_away", "warning", node_id, summary, remedy)

    summary = f"{node_id} is unavailable: it cannot be reached at {address}"
    remedy = "Start it, or check its machine, the network and cluster.members"
    command = ""
    if survey.leader:
        remedy += ". If its disk is lost, start a new node and replace it (node.auto_join does that itself)"
        command = f"raftkv members replace {node_id} NEW_ID"
    return Finding("member_away", "warning", node_id, summary, remedy, command)


def _absent_observer(survey: Survey, node_id: str, address: str) -> Finding:
    other = _other_nodes(survey).get(node_id)
    if other:
        summary = f"the observer {node_id} is unavailable: {other['summary']}"
        return Finding("observer_away", "warning", node_id, summary, other["remedy"], other["command"])
    summary = f"the observer {node_id} cannot be reached at {address}; the voters do not need it"
    remedy = "Start it, or check its machine and the network. If it is gone for good, remove it"
    return Finding("observer_away", "warning", node_id, summary, remedy, f"raftkv members remove {node_id}")


def _own_link(survey: Survey) -> Iterator[Finding]:
    """Warn about the queried node's own network link if it gets no status from any connected member.

    One fault at that node is likelier than the same fault at all others.
    """
    has_only_own_status = survey.has_asked_all and len(survey.statuses) == 1
    if has_only_own_status and len(survey.voters) > 2 and not survey.away:
        summary = f"{survey.asked} gets no status from any connected member, so its own link is the likely fault"
        remedy = "Check its MTU and the firewall in front of its Raft port, and ask another member about the cluster"
        yield Finding("member_away", "warning", survey.asked, summary, remedy)


def _is_reported_impaired(survey: Survey, node_id: str) -> bool:
    return any(each["summary"].startswith(f"{node_id} is impaired") for each in survey.own.get("findings", ()))


def _absences(survey: Survey) -> Iterator[Finding]:
    """Report each member that is joining, unreachable or silent, with the most specific known cause."""
    for member in survey.members:
        node_id = member["node_id"]
        address = member["address"]
        if member["role"] == "learner":
            state = "does not answer" if member["reachable"] is False else "is not a member yet"
            remedy = (
                "Wait until it has caught up, and check that it runs. Unless it is removed, it then gets its role"
            )
            yield Finding("joining", "warning", node_id, f"{node_id} is being added, and {state}", remedy)
        elif member["role"] == "observer" and node_id in survey.unreachable:
            yield _absent_observer(survey, node_id, address)
        elif node_id in survey.away:
            yield _absent_voter(survey, node_id, address)
        elif node_id not in survey.statuses and _is_reported_impaired(survey, node_id):
            summary = f"{node_id} is connected, but {survey.asked} has only its health report, and no status"
            yield Finding("member_away", "warning", node_id, summary, "Another finding names the cause")
        elif survey.has_asked_all and node_id not in survey.statuses:
            summary = f"{node_id} is connected, but its node did not answer {survey.asked} in time"
            remedy = (
                "Its process may hang or its machine be overloaded; read its log, and restart it if this persists. "
                "The network between the two may also drop large packets (MTU), or work in one direction only"
            )
            yield Finding("member_away", "warning", node_id, summary, remedy)


def _lag(survey: Survey) -> Iterator[Finding]:
    """Warn about reachable members that lag far behind. Skipped without a leader, when lag is expected."""
    remedy = "That is normal for a while after a pause. If it persists, its disk or network is too slow"
    for member in survey.members if survey.leader else ():
        node_id = member["node_id"]
        if node_id in survey.unreachable or member["role"] == "learner":
            continue
        status = survey.statuses.get(node_id, {})
        entries = max(member["lag"] or 0, status.get("lag", 0))
        behind_s = status.get("behind_s") or 0
        if entries > LAG_ENTRIES_MAX:
            yield Finding("lag", "warning", node_id, f"{node_id} is {entries:,} log entries behind", remedy)
        elif behind_s > BEHIND_S_MAX:
            yield Finding("lag", "warning", node_id, f"{node_id} is {behind_s:,.0f} s behind", remedy)


def _digests(survey: Survey) -> Iterator[Finding]:
    """Report members whose state digest differs from the majority's at the same applied index.

    Releases up to 0.1.5 compare digests only at every 1,024th entry, which an idle cluster never reaches. Its members
    are at the same index, though, so their current digests can be compared here.
    """
    reported = (each for status in survey.answers.values() for each in status["findings"])
    mismatches = [(each["summary"], each["member"]) for each in reported if each["check"] == "digests"]
    observers = survey.observers
    at_index: dict[tuple[str, int], dict[str, str]] = defaultdict(dict)
    for node_id, status in survey.answers.items():
        if status.get("digest") and not status.get("scrub", {}).get("damage"):
            at_index[status["history_id"], status["applied_index"]][node_id] = status["digest"]

    for (_history, index), digests in at_index.items():
        voter_counts = Counter(digest for node_id, digest in digests.items() if node_id not in observers)
        for commonest, count in voter_counts.most_common(1):
            if count > len(survey.voters) // 2:
                differing = [node_id for node_id, digest in digests.items() if digest != commonest]
            else:  # no digest has a majority, so all voters are suspect if they disagree
                differing = [node_id for node_id in digests if node_id not in observers and len(voter_counts) > 1]
            if not differing:
                continue
            mismatches.append(
                (
                    f"the data of {' and '.join(differing)} differs at index {index}",
                    differing[0] if len(differing) == 1 else "",
                )
            )

    # Report only the first mismatch, skipping those about a node that is no longer a member.
    for summary, member in mismatches:
        if member in (*survey.voters, *observers):
            remedy = (
                "Stop that node, keep its data directory for inspection, start a new node and replace it "
                "(node.auto_join does that itself)"
            )
            yield Finding("digests", "critical", member, summary, remedy, f"raftkv members replace {member} NEW_ID")
            return

        if not member:
            remedy = (
                "Start all members and check again. Replace those that differ from the majority; without one, "
                "restore a backup"
            )
            yield Finding("digests", "critical", None, summary, remedy)
            return


def without_settled_alarms(survey: Survey) -> Survey:
    """Drop digest mismatch alarms about members that report their own corruption or have repaired it.

    The member's own finding has the remedy. A mismatch after a repair marks the member as diverged (`faulty`).
    """
    settled = []
    for node_id, status in survey.answers.items():
        scrub = status.get("scrub", {})
        is_repaired = scrub.get("repaired_s") and not figure(status, "digests", "faulty")
        if scrub.get("damage") or is_repaired:
            settled.append(("digests", node_id))

    statuses = dict(survey.statuses)
    for node_id, status in survey.answers.items():
        kept = [each for each in status["findings"] if (each["check"], each.get("member")) not in settled]
        statuses[node_id] = {**status, "findings": kept}
    return survey._replace(statuses=statuses)


def _releases(survey: Survey) -> Iterator[Finding]:
    """Report members that run different releases, or an upgrade that was not finished."""
    nodes_by_release: dict[str, list[str]] = defaultdict(list)
    older = survey.own.get("older_members", ())
    for member in survey.members:
        node_id = member["node_id"]
        status = survey.statuses.get(node_id)
        if status:
            nodes_by_release[status["version"]].append(node_id)
        elif node_id in older:
            nodes_by_release["0.1.2 or older"].append(node_id)

    if len(nodes_by_release) > 1:
        releases = sorted(nodes_by_release, key=lambda release: [*map(int, re.findall(r"\d+", release))])
        summary = "; ".join(f"{release} on {listed(nodes_by_release[release])}" for release in releases)
        remedy = "Upgrade the older nodes, one at a time; new features are refused until then"
        yield Finding("releases", "warning", None, f"members run different releases: {summary}", remedy)
    elif survey.own.get("history_id") == "":
        return  # a node without a store does not know the format
    elif (
        survey.leader
        and not (older or survey.unreachable)
        and survey.own.get("format", NEWEST_FORMAT) < NEWEST_FORMAT
    ):
        form = survey.own["format"]
        summary = f"the store still has format {form} of an older release"
        if form < 5:
            summary += ", so changes get no time"
        remedy = "Once you are sure that you will not go back, finish the upgrade"
        yield Finding("releases", "note", None, summary, remedy, "raftkv finish-upgrade")


def _configured_members(survey: Survey) -> Iterator[Finding]:
    """Warn if a node's `cluster.members` gives a member another address than the Raft log does.

    Membership comes from the log, but a configured address overrides the log's, so the files must agree on it.
    """
    actual = {each["node_id"]: each["address"] for each in survey.members if each["role"] != "learner"}
    for node_id, status in survey.answers.items():
        configured = {each["node_id"]: each["address"] for each in status.get("configured_members", ())}
        faults = [
            f"{each} at {address} instead of {actual[each]}"
            for each, address in configured.items()
            if actual.get(each, address) != address
        ]
        if faults and node_id in actual:
            summary = f"cluster.members of {node_id} has {listed(faults)}"
            remedy = "Write the right address into cluster.members of every node that lists it, and restart those"
            yield Finding("configured_members", "warning", node_id, summary, remedy)
