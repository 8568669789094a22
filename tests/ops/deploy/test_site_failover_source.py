"""The cases in which a take-over decides whose data survives."""

import pytest

from raftkv_ops.deploy.site_failover_source import (
    Choice,
    Progress,
    Records,
    StoppedNode,
    Verdict,
    choose_data,
    find_progress,
    find_suspects,
)

A, B, C = (Choice("old", node_id) for node_id in "abc")
NOT_BEGUN = Progress.NOT_BEGUN, None

PROGRESS = {
    # records, hosts away, the folder's nodes, epochs with a leader, recovered nodes: result
    "first run": ([], 0, "", [], [], NOT_BEGUN),
    "only recorded": ([A, A], 0, "", [], [], NOT_BEGUN),
    "folder rewritten": ([A, A], 1, "a", [], [], (Progress.FOLDER_REWRITTEN, A)),
    "rewritten and recovered": ([A, A], 0, "a", ["new"], [A], (Progress.FOLDER_REWRITTEN, A)),
    "the old site is back": ([A, A], 0, "a", ["old"], [], NOT_BEGUN),
    "the folder kept another node": ([A, A], 0, "b", [], [], NOT_BEGUN),
    "a rival cannot have a majority": ([B, A, A], 0, "a", [], [], (Progress.FOLDER_REWRITTEN, A)),
    "a rival may have one": ([A, B], 1, "a", [], [], NOT_BEGUN),
    "a record of another epoch": ([A, Choice("older", "b")], 1, "a", [], [], (Progress.FOLDER_REWRITTEN, A)),
    "another folder has won": ([A, B, B], 0, "a", ["new"], [B], (Progress.RECOVERED_ELSEWHERE, B)),
    "recovered by hand": ([A, A], 0, "", ["new"], [B], NOT_BEGUN),
}


@pytest.mark.parametrize("case", PROGRESS.values(), ids=PROGRESS)
def test_interrupted_failover_resumes_only_if_no_second_cluster_can_exist(case):
    """A run finishes an earlier one only if no other cluster can exist."""
    choices, away, kept, led, recovered, expected = case
    assert find_progress(Records(choices, 3, away), {*kept}, {*led}, recovered) == expected


def node(node_id, term=1, index=1, epoch="old"):
    return StoppedNode(node_id, epoch, term, index)


DATA = {
    # records, hosts away, stopped nodes: verdict, choices
    "longest log": ([], 0, [node("a", 1, 5), node("b", 1, 6)], Verdict.NEWEST_LOG, [B]),
    "the term counts first": ([], 0, [node("a", 2, 5), node("b", 1, 6)], Verdict.NEWEST_LOG, [A]),
    "chosen, but not recovered": ([A, A], 0, [node("a"), node("b", 2)], Verdict.NEWEST_LOG, [B]),
    "chosen and recovered": ([A, A], 0, [node("a", epoch="new"), node("b", 2)], Verdict.EARLIER_CHOICE, [A]),
    "chosen and away": ([C], 1, [node("a"), node("b")], Verdict.EARLIER_CHOICE, [C]),
    "chosen by most hosts": ([B, A, A], 0, [node("c")], Verdict.EARLIER_CHOICE, [A]),
    "two may be recovered": ([A, C], 1, [node("b")], Verdict.RIVAL_CHOICES, [A, C]),
    "the rival is not recovered": ([A, C], 1, [node("a"), node("b")], Verdict.EARLIER_CHOICE, [C]),
    "a take-over of long ago": ([Choice("older", "b")] * 3, 0, [node("a")], Verdict.NEWEST_LOG, [A]),
    "no data": ([A], 0, [], Verdict.NO_COMMON_EPOCH, []),
    "two epochs": ([], 0, [node("a"), node("b", epoch="other")], Verdict.NO_COMMON_EPOCH, []),
}


@pytest.mark.parametrize("case", DATA.values(), ids=DATA)
def test_failover_picks_the_newest_log_unless_a_prior_run_may_have_recovered_a_node(case):
    """The newest log wins only if no earlier choice can have been recovered."""
    choices, away, nodes, *expected = case
    assert [*choose_data(Records(choices, 3, away), nodes, None)] == expected


SUSPECTS = {
    # records, stopped nodes: the nodes to start
    "first run": ([], [node("a")], ""),
    "alone in a new epoch": ([A, A], [node("a", epoch="new")], "a"),
    "alone in the old epoch": ([A, A], [node("a")], ""),
    "no node can be read": ([A, B], [], "ab"),
    "another node shows the recovery": ([A, A], [node("a", epoch="new"), node("b")], ""),
    "another node has joined": ([A, A], [node("a", epoch="new"), node("b", epoch="new")], ""),
    "a later choice binds": ([A, Choice("new", "b")], [node("a", epoch="new")], ""),
}


@pytest.mark.parametrize("case", SUSPECTS.values(), ids=SUSPECTS)
def test_failover_starts_a_stopped_node_only_to_check_whether_it_was_recovered(case):
    """A stopped node is started only if nothing else tells whether it was recovered."""
    choices, nodes, expected = case
    assert find_suspects(Records(choices, 3, 0), nodes) == {*expected}


@pytest.mark.parametrize("nodes", [[], [node("a", epoch="new")]], ids=["unreadable", "readable"])
def test_already_recovered_node_is_not_recovered_again(nodes):
    """A node that starts as a cluster of one is not recovered a second time."""
    assert choose_data(Records([A, A], 3, 0), nodes, A) == (Verdict.RECOVERED_ALONE, [A])
