"""The doctor explains a missing status by the asked node's own link, or by the member's health report."""

import pytest

from raftkv_client.health.cluster_checks import _absences, _own_link
from raftkv_client.health.models import Survey


@pytest.mark.parametrize(
    ("voters", "responding", "down", "has_asked_all", "is_blamed"),
    [
        pytest.param("abc", "a", "", True, True, id="no member responds"),
        pytest.param("abc", "ab", "", True, False, id="one responds"),
        pytest.param("abc", "a", "c", True, False, id="one is down"),
        pytest.param("abc", "a", "", False, False, id="not asked"),
        pytest.param("ab", "a", "", True, False, id="either of two may be at fault"),
    ],
)
def test_doctor_blames_the_queried_nodes_link_only_if_all_its_connected_peers_are_silent(
    voters, responding, down, has_asked_all, is_blamed
):
    """The asked node is named only if at least two connected voters were asked in vain."""
    members = [{"node_id": each, "role": "follower", "reachable": each not in down} for each in voters]
    survey = Survey("a", {each: {"node_id": each} for each in responding}, members, has_asked_all)
    assert [finding.summary.split()[0] for finding in _own_link(survey)] == ["a"] * is_blamed


def test_doctor_advises_restarting_a_silent_member_but_not_an_impaired_one():
    """Only the member without a report is suspected of hanging."""
    members = [{"node_id": each, "address": "host:1", "role": "follower", "reachable": True} for each in "abc"]
    own = {"findings": [{"check": "impaired", "summary": "b is impaired, as it receives no log entries"}]}
    assert ["restart" in finding.remedy for finding in _absences(Survey("a", {"a": own}, members))] == [False, True]
