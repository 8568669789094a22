"""What PySyncObj 0.3.17 does wrong by itself, which is the reason for each guard of this plugin.

Every test passes because the library misbehaves. If one fails after an upgrade, the library was repaired, and the
guard may be removed. The letters are those of the table in the plugin's documentation.
"""

from __future__ import annotations

import hashlib
import inspect
import mmap
import os
import pickle
import socket
import struct
import subprocess
import sys
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pysyncobj.poller import POLL_EVENT_TYPE
from pysyncobj.tcp_connection import TcpConnection
from pysyncobj.transport import TCPTransport

from plugins.consensus_pysyncobj.tests.stock import (
    DISCARDED,
    LEADER_CHANGED,
    POISON,
    ROUND_S,
    SUCCESS,
    Clock,
    Cluster,
    FileJournal,
    Letter,
    Node,
    journal,
    syncobj,
)

Clusters = Callable[..., Cluster]

pytestmark = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")  # MetaStorer.getMeta


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """A clock that stands still; every election timeout is `raftMaxTimeout`."""
    clock = Clock()
    monkeypatch.setattr(syncobj, "monotonicTime", clock)
    monkeypatch.setattr(syncobj, "random", SimpleNamespace(random=lambda: 1.0))
    return clock


@pytest.fixture
def cluster(clock: Clock) -> Iterator[Clusters]:
    """`cluster("abc", **settings)` starts nodes without a leader, and closes them at the end."""
    started: list[Cluster] = []

    def start(names: str, **settings: Any) -> Cluster:
        started.append(Cluster(names, clock, **settings))
        return started[-1]

    yield start
    for nodes in started:
        nodes.close()


class Killed(BaseException):
    """Raised where the process is killed."""


def commit(nodes: Cluster, leader: str, names: str, *values: str) -> None:
    """Commit the values with the leader and the others of `names`, and let all of them apply them."""
    answers = [nodes[leader].ask(value) for value in values]
    nodes.run(names)
    assert answers == [[SUCCESS]] * len(values)


def compact(nodes: Cluster, name: str) -> None:
    nodes[name].forceLogCompaction()
    nodes.tick(name)
    nodes.tick(name)


def damage(path: Path, old: bytes, new: bytes) -> None:
    content = path.read_bytes()
    assert old in content
    path.write_bytes(content.replace(old, new))


# A: a snapshot's chunk moves the commit index past entries that were never compared.


def overtaken(nodes: Cluster) -> list[int]:
    """Return the answers to "lost", a value that only the isolated leader a has in its log. Meanwhile b has become
    leader, and has compacted its log past that entry."""
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("a")
    answers = a.ask("lost")
    nodes.tick("a")
    nodes.elect("b")
    commit(nodes, "b", "bc", "one", "two")
    compact(nodes, "b")
    assert not answers
    return answers


def test_a_first_chunk_of_a_snapshot_commits_an_old_leaders_tail(cluster: Clusters) -> None:
    """A client hears that its write succeeded, though no other node has ever had it."""
    nodes = cluster("abc")
    answers = overtaken(nodes)
    nodes.heal("a")
    nodes.tick("b", after_s=ROUND_S)
    nodes.deliver("b", "a", most=1)
    nodes.tick("a")
    assert answers == [SUCCESS]
    assert nodes["a"].values == ["lost"]
    assert nodes["b"].values == nodes["c"].values == ["one", "two"]


def test_a_empty_messages_of_a_leader_commit_an_old_leaders_tail(cluster: Clusters, clock: Clock) -> None:
    """The same happens while the leader is still writing the snapshot, and sends empty messages."""
    nodes = cluster("abc")
    answers = overtaken(nodes)
    commit(nodes, "b", "bc", "three")
    nodes["b"].forceLogCompaction()
    nodes.tick("b")
    nodes.heal("a")
    clock.step_s = 0.01
    nodes.tick("b", after_s=ROUND_S)
    clock.step_s = 0.0
    letters = nodes.waiting("b", "a", "append_entries")
    assert len(letters) > 3, "it sends them as fast as it can"
    assert all("prevLogIdx" not in letter.body and letter.body["serialized"] is None for letter in letters)
    nodes.deliver("b", "a", most=1)
    nodes.tick("a")
    assert answers == [SUCCESS]
    assert nodes["a"].values == ["lost"]


# B: a crash during the trimming of the journal loses the entries after the snapshot.


@pytest.mark.parametrize("entries_kept", [None, 0, 2])
def test_b_crash_while_the_journal_is_trimmed_loses_its_tail(
    cluster: Clusters, tmp_path: Path, entries_kept: int | None
) -> None:
    """A node is killed after publishing its snapshot and before the end of the trimming (None: before its start). It
    comes back without writes that it had acknowledged."""
    nodes = cluster("a", folder=tmp_path)
    a = nodes.elect("a")
    commit(nodes, "a", "a", "early")
    a.forceLogCompaction()
    answers = a.ask("late")
    nodes.tick("a")
    left = [] if entries_kept is None else [FileJournal.add] * entries_kept

    def killed(*arguments: Any) -> None:
        if not left:
            raise Killed
        left.pop()(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FileJournal, "deleteEntriesTo" if entries_kept is None else "add", killed)
        with pytest.raises(Killed):
            nodes.tick("a")
    assert answers == [SUCCESS]
    assert a.values == ["early", "late"]

    nodes.stop("a")
    a = nodes.start("a")
    nodes.elect("a")
    nodes.run()
    assert a.values == ["early"]
    assert not a.holds("late")


# C: matching entries after `prevLogIdx` are cut off.


def test_c_repeated_message_truncates_entries_that_match(cluster: Clusters) -> None:
    """A message that arrives twice removes an acknowledged write from the log; if the leader then dies, it is
    lost."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("c")
    a.ask("early")
    nodes.tick("a")
    nodes.tick("a", after_s=ROUND_S)
    (message,) = nodes.waiting("a", "b", "append_entries")
    nodes.run("ab")
    commit(nodes, "a", "ab", "late")
    nodes.post(message)
    nodes.deliver("a", "b")
    assert nodes["b"].holds("early")
    assert not nodes["b"].holds("late")
    assert a.private("raftMatchIndex")[Node("b")] == a.private("raftLog")[-1][1], "the leader counts on it for ever"

    nodes.stop("a")
    nodes.heal("c")
    nodes.elect("b")
    nodes.run()
    assert not any(node.holds("late") for node in nodes.nodes.values())
    assert nodes["c"].values == ["early"]
    assert nodes["b"].values == ["early", "late"], "what it applied once it goes on serving: it has diverged"


def test_c_two_resets_in_flight_truncate_entries_that_match(cluster: Clusters) -> None:
    """This also happens on links that neither repeat nor reorder messages. Two heartbeats that a lagging node
    rejected are enough, if the leader dies while it sends the entries again."""
    nodes = cluster("abc", appendEntriesBatchSizeBytes=48)
    nodes.elect("a")
    nodes.run()
    nodes.cut("b")
    commit(nodes, "a", "ac", "one" * 5, "two" * 5, "three" * 3)
    nodes.cut("a")
    nodes.heal("b", "c")
    c = nodes.elect("c")
    answers = c.ask("late")
    nodes.deliver("c", "b")  # c's no-op, which b rejects
    nodes.tick("c", after_s=ROUND_S)
    nodes.deliver("c", "b")  # a heartbeat, which b rejects
    rejections = nodes.waiting("b", "c", "next_node_idx")
    assert [letter.body["reset"] for letter in rejections] == [True, True]
    for _ in rejections:
        nodes.deliver("b", "c", most=1)
        nodes.tick("c", after_s=ROUND_S)
    sent = nodes.waiting("c", "b", "append_entries")
    nodes.deliver("c", "b", most=len(sent) // 2)  # everything that the first rejection caused
    nodes.deliver("b", "c")
    nodes.tick("c")
    assert answers == [SUCCESS]
    assert nodes["b"].holds("late")

    nodes.deliver("c", "b", most=1)
    assert not nodes["b"].holds("late")
    nodes.stop("c")
    nodes.heal("a")
    nodes.campaign("b")  # a steps down, but its log is the longer one
    nodes.run(rounds=1)
    nodes.elect("a")
    nodes.run()
    assert not any(node.holds("late") for node in nodes.nodes.values())


# D: a snapshot that cannot be loaded counts as loaded.


def test_d_damaged_snapshot_file_is_an_empty_store(cluster: Clusters, tmp_path: Path) -> None:
    """A node with a damaged snapshot file starts, leads and shows an empty store. It only logs a line, and never
    answers a write."""
    nodes = cluster("a", folder=tmp_path)
    nodes.elect("a")
    commit(nodes, "a", "a", "one", "two")
    compact(nodes, "a")
    nodes.stop("a")
    nodes.dump_file("a").write_bytes(b"damaged")
    a = nodes.start("a")
    nodes.elect("a")
    answers = a.ask("three")
    nodes.run(rounds=20)
    assert a._isLeader()
    assert a.values == []
    assert answers == []


def test_d_snapshot_that_fails_to_load_counts_as_a_copy_of_the_log(cluster: Clusters) -> None:
    """A node that could not load a snapshot reports success for its current log. So the leader acknowledges writes
    that no other node has."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("a")
    for number in range(9):
        a.ask(f"tail{number}")
    nodes.tick("a")
    b = nodes.elect("b")
    commit(nodes, "b", "bc", "one", "two")
    compact(nodes, "b")
    nodes.cut("c")
    nodes.heal("a", "b")
    nodes.tick("b", after_s=ROUND_S)
    chunk, end = nodes.waiting("b", "a")
    nodes.drop("b", "a")
    data, *flags = chunk.body["serialized"]
    nodes.post(chunk._replace(body={**chunk.body, "serialized": (data[::-1], *flags)}), end)
    nodes.deliver("b", "a")
    (reply,) = nodes.waiting("a", "b", "next_node_idx")
    assert reply.body["success"]
    nodes.deliver("a", "b")
    answers = b.ask("alone")
    nodes.tick("bb")
    assert answers == [SUCCESS]
    assert not a.holds("alone")
    assert not nodes["c"].holds("alone")


# E: a snapshot is installed on a node that has newer entries.


def test_e_late_snapshot_clears_a_newer_log(cluster: Clusters) -> None:
    """A snapshot that arrives twice takes a node back in time. Values that it showed are gone, and later acknowledged
    writes are lost if the leader dies."""
    nodes = cluster("abc")
    nodes.elect("a")
    nodes.run()
    nodes.cut("c")
    commit(nodes, "a", "ab", "one", "two")
    compact(nodes, "a")
    nodes.heal("c")
    nodes.tick("a", after_s=ROUND_S)
    snapshot = nodes.waiting("a", "c", "append_entries")
    nodes.run()
    nodes.cut("b")
    commit(nodes, "a", "ac", "three")
    c = nodes["c"]
    applied = c.raftLastApplied
    assert c.values == ["one", "two", "three"]

    nodes.post(*snapshot)
    nodes.deliver("a", "c")
    assert c.values == ["one", "two"]
    assert c.raftLastApplied < applied
    nodes.stop("a")
    nodes.heal("b")
    nodes.elect("c")
    nodes.run()
    assert not any(node.holds("three") for node in nodes.nodes.values())
    assert nodes["b"].values == c.values == ["one", "two"]


# F: nothing is synced, and damage is not detected.


def test_f_nothing_is_synced_before_it_is_promised(
    cluster: Clusters, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power loss, an acknowledged write may be on no disk, and a vote may be forgotten."""
    syncs: list[str] = []

    class Mapping(mmap.mmap):
        def flush(self, *arguments: Any) -> None:
            syncs.append("msync")

    nodes = cluster("abc", folder=tmp_path)
    for name in ("fsync", "fdatasync", "sync"):
        monkeypatch.setattr(os, name, lambda *_, name=name: syncs.append(name))
    monkeypatch.setattr(journal, "mmap", SimpleNamespace(mmap=Mapping))
    nodes.start("d", "abc")
    nodes["d"].private("raftLog").flush()
    assert syncs == ["msync"], "this is how it would be seen"
    nodes.stop("d")
    for name in "abc":
        nodes.stop(name)
        nodes.start(name)
    syncs.clear()

    nodes.elect("a", voters="b")
    assert nodes["b"].private("votedForNodeId") == "a"
    commit(nodes, "a", "abc", "one", "two")
    compact(nodes, "a")
    nodes.run()
    assert nodes["a"].values == nodes["b"].values == nodes["c"].values == ["one", "two"]
    assert syncs == []


def test_f_damaged_vote_is_cast_again(cluster: Clusters, tmp_path: Path) -> None:
    """A node whose file with term and vote is damaged starts without an error, and votes twice in one term: two nodes
    lead at once."""
    nodes = cluster("abc", folder=tmp_path)
    a = nodes.elect("a", voters="b")
    nodes.stop("b")
    (tmp_path / "b.journal.meta").write_bytes(b"")
    nodes.start("b")
    nodes.cut("a")
    c = nodes.elect("c", voters="b")
    assert a._isLeader()
    assert a.raftCurrentTerm == c.raftCurrentTerm


def test_f_damaged_journal_is_believed(cluster: Clusters, tmp_path: Path) -> None:
    """A changed byte on disk becomes a different value in the store of this node only."""
    nodes = cluster("a", folder=tmp_path)
    nodes.elect("a")
    commit(nodes, "a", "a", "right")
    nodes.stop("a")
    damage(tmp_path / "a.journal", b"right", b"wrong")
    a = nodes.start("a")
    nodes.elect("a")
    nodes.run()
    assert a.values == ["wrong"]


# G: acknowledgements carry no term.


def test_g_acknowledgement_from_an_earlier_term_counts(cluster: Clusters) -> None:
    """A write is acknowledged with a minority, because a node once acknowledged other entries at the same index."""
    nodes = cluster("abcde")
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("a", "cde")
    for number in range(3):
        a.ask(f"tail{number}")
    nodes.tick("a")
    nodes.tick("a", after_s=ROUND_S)
    nodes.deliver("a", "b")
    (late,) = nodes.waiting("b", "a")
    assert late.body["success"]

    nodes.elect("c", voters="de")
    nodes.heal("a", "cde")
    nodes.tick("c", after_s=ROUND_S)
    for name in "abde":
        nodes.deliver("c", name)
    assert not a.holds("tail0")
    assert not nodes["b"].holds("tail0")
    nodes.elect("a", voters="de")
    answers = a.ask("acknowledged")
    nodes.run("ad")
    assert answers == [], "two of five are no majority"
    assert nodes.waiting("b", "a")[0] is late
    nodes.deliver("b", "a", most=1)
    nodes.tick("a")
    assert answers == [SUCCESS]
    assert [name for name in "abcde" if nodes[name].holds("acknowledged")] == ["a", "d"]

    nodes.stop("a")
    nodes.stop("d")
    nodes.elect("c", voters="be")
    nodes.run()
    assert [node.values for node in nodes.nodes.values()] == [[], [], []]


# H: votes are counted, not voters.


def test_h_vote_that_arrives_twice_counts_twice(cluster: Clusters) -> None:
    """Two nodes lead in one term, each with its own log."""
    nodes = cluster("abcde")
    nodes.campaign("a")
    nodes.deliver("a", "b", "request_vote")
    (vote,) = nodes.waiting("b", "a", "response_vote")
    nodes.post(vote)
    nodes.deliver("b", "a")
    assert nodes["a"]._isLeader()
    nodes.elect("c", voters="de")
    assert nodes["a"]._isLeader()
    assert nodes["a"].raftCurrentTerm == nodes["c"].raftCurrentTerm


def test_h_vote_of_a_stranger_counts(cluster: Clusters) -> None:
    """Anyone who connects as a reader can make any node a leader, next to the elected one."""
    nodes = cluster("abc")
    nodes.cut("a")
    nodes.transports["a"].link("stranger", is_readonly=True)
    nodes.campaign("a")
    nodes.post(Letter("stranger", "a", {"type": "response_vote", "term": 1}))
    nodes.deliver("stranger", "a")
    nodes.elect("b", voters="c")
    assert nodes["a"]._isLeader()
    assert nodes["a"].raftCurrentTerm == nodes["b"].raftCurrentTerm


# I: membership changes.


def test_i_two_membership_changes_at_once_split_the_cluster(cluster: Clusters) -> None:
    """Two nodes added in quick succession form a majority with the leader, next to the old members' majority; both
    acknowledge writes."""
    nodes = cluster("abc", dynamicMembershipChange=True)
    a = nodes.elect("a")
    nodes.run()
    nodes.start("d", "abce")
    nodes.start("e", "abcd")
    a.addNodeToCluster("d")
    a.addNodeToCluster("e")
    nodes.tick("a")
    assert a.otherNodes == {*map(Node, "bcde")}
    nodes.cut("b", "ade")
    nodes.cut("c", "ade")
    commit(nodes, "a", "ade", "left")
    nodes.elect("b", voters="c")
    commit(nodes, "b", "bc", "right")
    assert a._isLeader()
    assert (a.values, nodes["b"].values) == (["left"], ["right"])


def test_i_restart_forgets_a_membership_change_that_is_not_committed(cluster: Clusters, tmp_path: Path) -> None:
    """A restarted node uses the old members though its log has the new ones. So it may elect a leader without the
    majority that the others require."""
    nodes = cluster("abc", folder=tmp_path, dynamicMembershipChange=True)
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("c")
    a.addNodeToCluster("d")
    nodes.run("ab")
    b = nodes["b"]
    assert b.otherNodes == {*map(Node, "acd")}
    assert b.raftCommitIndex < b.private("raftLog")[-1][1], "two of four are no majority"
    log = b.private("raftLog")[:]
    nodes.stop("b")
    b = nodes.start("b")
    nodes.cut("b")
    nodes.tick("b")
    assert b.private("raftLog")[:] == log
    assert b.otherNodes == {*map(Node, "ac")}


def test_i_added_node_counts_before_it_has_anything(cluster: Clusters) -> None:
    """If an added node does not start, a cluster that had a majority accepts no more writes, including the addition
    itself."""
    nodes = cluster("abc", dynamicMembershipChange=True)
    a = nodes.elect("a")
    nodes.run()
    nodes.stop("c")
    commit(nodes, "a", "ab", "before")
    a.addNodeToCluster("d")
    nodes.tick("a")
    answers = a.ask("after")
    nodes.run(rounds=20)
    assert a._isLeader()
    assert answers == []


# Hangs and wrong answers.


def test_exception_in_apply_repeats_and_loses_the_callback(cluster: Clusters) -> None:
    """One command that raises stops its cluster for good. Each leader in turn raises at every tick and sends nothing
    more, and the client gets no answer."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run()
    poisoned, behind = a.ask(POISON), a.ask("behind")
    nodes.tick("a")
    nodes.tick("a", after_s=ROUND_S)
    nodes.deliver("a")
    nodes.deliver(target="a")
    for _ in range(3):
        with pytest.raises(ValueError, match=POISON):
            nodes.tick("a", after_s=ROUND_S)
    assert not nodes.in_flight, "no heartbeats either"
    b = nodes.elect("b", voters="c")
    nodes.deliver("b")
    nodes.deliver(target="b")
    for _ in range(3):
        with pytest.raises(ValueError, match=POISON):
            nodes.tick("b", after_s=ROUND_S)
    assert (poisoned, behind) == ([], [])
    assert (a.values, b.values) == ([], [])


def test_unknown_code_version_applies_the_next_command_twice(cluster: Clusters) -> None:
    """A node skips a command for which it is too old, but does not count it. So it applies the last command of the
    batch twice."""
    nodes = cluster("a")
    a = nodes.elect("a")
    nodes.run()
    a._applyCommand(pickle.dumps(1), None, syncobj._COMMAND_TYPE.VERSION)
    commit(nodes, "a", "a", "once")
    assert a.values == ["once", "once"]


def test_failed_send_of_a_forwarded_command_loses_its_callback(cluster: Clusters) -> None:
    """A follower's client waits for ever if the link to the leader was down for a moment."""
    nodes = cluster("abc")
    nodes.elect("a")
    nodes.run()
    nodes.cut("b", "a")
    answers = nodes["b"].ask("lost")
    nodes.tick("b")
    nodes.heal("b", "a")
    nodes.run(rounds=20)
    commit(nodes, "a", "abc", "later")
    assert nodes["b"].values == ["later"]
    assert answers == []


def test_snapshot_swallows_the_waiters_below_it(cluster: Clusters) -> None:
    """A follower's client waits for ever if its write reached the follower within a snapshot."""
    nodes = cluster("abc")
    nodes.elect("a")
    nodes.run()
    answers = nodes["b"].ask("one")
    nodes.tick("b")
    nodes.deliver("b", "a", "apply_command")
    nodes.tick("a")
    nodes.deliver("a", "b", "apply_command_response")
    nodes.cut("b")
    commit(nodes, "a", "ac", "two")
    compact(nodes, "a")
    nodes.heal("b")
    nodes.run(rounds=20)
    assert nodes["b"].values == ["one", "two"]
    assert answers == []


def test_waiters_of_entries_that_were_cut_off_never_hear(cluster: Clusters) -> None:
    """Clients of a deposed leader wait for ever, unless the new leader happens to fill the same index of the log."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("a")
    answers = [a.ask(f"tail{number}") for number in range(3)]
    nodes.tick("a")
    nodes.elect("b")
    nodes.heal("a")
    nodes.run(rounds=20)
    assert not a.holds("tail")
    assert answers == [[DISCARDED], [], []]


def test_leader_changed_is_said_of_a_command_that_was_applied(cluster: Clusters) -> None:
    """A client gets an error although its write was applied; if it retries, it writes twice."""
    nodes = cluster("abc")
    nodes.elect("a")
    nodes.run()
    answers = nodes["b"].ask("done")
    nodes.tick("b")
    nodes.deliver("b", "a", "apply_command")
    nodes.run("ac")
    nodes.cut("b", "a")  # the answer is lost
    nodes.elect("c")
    nodes.run()
    assert nodes["b"].values == ["done"]
    assert answers == [LEADER_CHANGED]


def test_cut_off_leader_goes_on_for_half_a_minute(cluster: Clusters) -> None:
    """A client that reads from the old leader gets values that were overwritten long ago, from a node that claims to
    lead."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("a")
    nodes.elect("b")
    commit(nodes, "b", "bc", "new")
    nodes.tick("a", after_s=25.0)
    assert a._isLeader()
    assert a.isReady()
    assert a.values == []


def test_leader_that_gives_up_campaigns_at_once(cluster: Clusters) -> None:
    """A leader that lost its majority campaigns without waiting for an election timeout, so it raises the term of
    every node that it still reaches."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run(rounds=20)
    nodes.tick("a", after_s=31.0)
    assert not a._isLeader()
    nodes.drop()
    nodes.tick("a")
    assert {letter.kind for letter in nodes.in_flight} == {"request_vote"}


def test_acknowledgement_of_a_removed_member_raises(cluster: Clusters) -> None:
    """After a node was removed, its last answer makes the leader raise inside its transport."""
    nodes = cluster("abc", dynamicMembershipChange=True)
    a = nodes.elect("a")
    nodes.run()
    a.ask("one")
    nodes.tick("a")
    nodes.tick("a", after_s=ROUND_S)
    nodes.deliver("a", "c")
    a.removeNodeFromCluster("c")
    nodes.tick("a")
    with pytest.raises(KeyError):
        nodes.deliver("c", "a")


@pytest.mark.parametrize("is_restarted", [False, True])
def test_voter_votes_though_its_leader_is_fresh(cluster: Clusters, tmp_path: Path, is_restarted: bool) -> None:
    """A second leader is elected while a majority still hears the first one, so no lease would hold. After a restart,
    a voter cannot even know that there is a leader."""
    nodes = cluster("abc", folder=tmp_path)
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("c", "a")
    nodes.run("ab", rounds=20)
    if is_restarted:
        nodes.stop("b")
        nodes.start("b")
    heard_s = nodes.clock.now_s
    nodes.tick("c")
    nodes.deliver("c", "b", "request_vote")
    nodes.deliver("b", "c", "response_vote")
    assert nodes["c"]._isLeader()
    assert a._isLeader()
    assert nodes.clock.now_s == heard_s


def test_transfer_of_leadership_takes_no_time(cluster: Clusters) -> None:
    """The successor leads at once, although every node has just heard the old leader. That one still believes that it
    leads, and would answer reads by its lease."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run()
    heard_s = nodes.clock.now_s
    a.transferLeadership("b")
    nodes.deliver("a", "b", "timeout_now")
    nodes.tick("b")
    nodes.deliver("b", "c", "request_vote")
    nodes.deliver("c", "b", "response_vote")
    assert nodes["b"]._isLeader()
    assert a._isLeader()
    assert nodes.clock.now_s == heard_s


def test_returning_node_deposes_a_good_leader(cluster: Clusters) -> None:
    """A node whose link stalled for a few seconds stops hearing the leader, then deposes it with a campaign that it
    cannot win. Writes stop for everybody."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run()
    commit(nodes, "a", "ab", "missed")
    for _ in range(3):
        nodes.campaign("c")
        nodes.run("ab", rounds=1)
    nodes.drop(source="c")
    nodes.drop(target="c")

    nodes.tick("a", after_s=ROUND_S)
    nodes.deliver("a", "c")
    assert not nodes.waiting("c"), "it does not even answer"
    assert not nodes["c"].holds("missed")
    nodes.campaign("c")
    nodes.deliver("c")
    assert not a._isLeader()
    assert not nodes["b"]._isLeader()
    assert not nodes.waiting(kind="response_vote")


def test_campaign_deafens_followers_of_a_good_leader(cluster: Clusters) -> None:
    """A node that is cut off only from the leader makes the others ignore the leader too. The leader never learns of
    the higher term, and waits for acknowledgements that do not come."""
    nodes = cluster("abc")
    a = nodes.elect("a")
    nodes.run()
    nodes.cut("c", "a")
    commit(nodes, "a", "ab", "one")
    nodes.campaign("c")
    nodes.deliver("c", "b")
    answers = a.ask("two")
    nodes.tick("a")
    nodes.tick("a", after_s=ROUND_S)
    nodes.deliver("a", "b")
    assert not nodes.waiting("b")
    assert nodes["b"].raftCurrentTerm > a.raftCurrentTerm
    assert not nodes["b"].holds("two")
    nodes.tick("a", after_s=25.0)
    assert a._isLeader()
    assert answers == []


@pytest.mark.parametrize("pickled_excess", [1, 20])
def test_large_entry_breaks_in_mid_stream(cluster: Clusters, pickled_excess: int) -> None:
    """An entry whose pickle is slightly longer than a whole number of parts ends one part too early. The follower
    raises in its tick, and gets the entry only if its transport still delivers the next part."""
    part_bytes = 200
    nodes = cluster("ab", appendEntriesBatchSizeBytes=part_bytes)
    a = nodes.elect("a")
    nodes.run()

    def pickled(value: str) -> tuple[int, int]:
        command = b"\0" + pickle.dumps((a._methodToID["put_v0"], (value,)), 2)
        return len(command), len(pickle.dumps((command, 3, 1), 2))

    value = "v" * (3 * part_bytes - pickled("v" * 300)[1] + 300 + pickled_excess)
    command_bytes, entry_bytes = pickled(value)
    assert command_bytes <= 3 * part_bytes < entry_bytes == 3 * part_bytes + pickled_excess
    a.ask(value)
    nodes.tick("a")
    nodes.tick("a", after_s=ROUND_S)
    parts = nodes.waiting("a", "b", "append_entries")
    assert [part.body["transmission"] for part in parts] == ["start", "process", "finish", "finish"]
    nodes.deliver("a", "b", most=2)
    with pytest.raises((EOFError, pickle.UnpicklingError)):
        nodes.deliver("a", "b", most=1)
    assert not nodes["b"].holds(value)
    nodes.deliver("a", "b")
    assert nodes["b"].holds(value), "the last part repairs it, if it comes"


class Deed:
    """Runs a function when it is unpickled."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def __reduce__(self) -> tuple[Callable[[str], None], tuple[str]]:
        return os.mkdir, (str(self._folder),)


def test_anybody_who_connects_has_code_run(tmp_path: Path) -> None:
    """The library unpickles a stranger's first bytes."""
    subscribed: list[Callable[[int, int], None]] = []
    poller = SimpleNamespace(
        subscribe=lambda _fileno, callback, _events: subscribed.append(callback), unsubscribe=lambda _fileno: None
    )
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        TcpConnection(poller, socket=ours)
        message = zlib.compress(pickle.dumps(Deed(tmp_path / "done")))
        theirs.sendall(struct.pack("i", len(message)) + message)
        subscribed[0](ours.fileno(), POLL_EVENT_TYPE.READ)
    assert (tmp_path / "done").is_dir()


def test_anybody_who_says_so_gets_everything() -> None:
    """A peer that sends `readonly` instead of a node's name receives every entry, and its Raft messages are
    accepted."""
    peers: list[object] = []
    transport = SimpleNamespace(
        _syncObj=SimpleNamespace(encryptor=None),
        _nodeAddrToNode={},
        _readonlyNodes=set(),
        _readonlyNodesCounter=0,
        _unknownConnections=set(),
        _connections={},
        _onMessageReceived=print,
        _onReadonlyNodeConnected=peers.append,
    )
    stranger = TcpConnection(poller=None)
    TCPTransport._onIncomingMessageReceived(transport, stranger, "readonly")
    assert peers == list(transport._readonlyNodes) == list(transport._connections)


NAMED = "import socket, {module}; print(socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])))"


def test_import_breaks_a_function_of_the_standard_library() -> None:
    """The import affects the whole process; after an import of this engine, the function works."""
    stock, ours = (
        subprocess.run(
            [sys.executable, "-c", NAMED.format(module=module)], check=False, capture_output=True, text=True
        )
        for module in ("pysyncobj", "raftkv_consensus_pysyncobj.pysyncobj_consensus")
    )
    assert "TypeError: not_windows()" in stock.stderr
    assert ours.stdout == "127.0.0.1\n", ours.stderr


# Hashes of the functions that this plugin replaces or calls, as reviewed.

READ = {
    "__init__": "09df12cd7fd7d7270fee82c1a025acc1f3a68e98dafbad81be467947ab95cbf0",
    "_onTick": "cc9eb08232d005ba4e21a33ec453e5d02fe3537dadebda8571406c57f65a3c37",
    "_SyncObj__onMessageReceived": "ddfe34b6c02821795146dc533fb7c0fcf6574a082a68a227b4c885c9e14be206",
    "_SyncObj__sendAppendEntries": "9cb9073128c392fa9e5efc4691420ba435bfafb4c74e83a34f931fa16aa760c6",
    "_SyncObj__onBecomeLeader": "5a3fd97bc17dc1cf3070b007538b6a8d46adb71f0b6523f3922dc953420645e8",
    "_SyncObj__setCurrentTerm": "0ad5bf456ac06bd314d2dbc8991c6b6240e63bf33aaa975620aa84a7079d5f39",
    "_SyncObj__setState": "2c1f239f7bd79b3945b63418b4f564c40c07893d3cf747af2ddd5c6a045093a8",
    "_SyncObj__applyLogEntries": "073db677773b5a2dddf17cc51f84ac8803ed456da0f0011e15240d6bd1600684",
    "_SyncObj__tryLogCompaction": "c2f8a0ec14cc7312e3ff41a16cde9be71ff0f908bd66aec9e2673d97a775be2c",
    "_SyncObj__generateRaftTimeout": "92ed37d3620e781a15680bc5af8a1983a2c265c42aef4322d403001319bbb1a7",
    "_checkCommandsToApply": "a386a8079361d204f2c11f895416548c432a254671a9114258921c25108a966e",
    "_SyncObj__getCurrentLogIndex": "e5af22ca246686bdc5fd2bd9c5e34eac491a571ca9ed3dae493a232cacbacb7a",
    "_SyncObj__getCurrentLogTerm": "1cb8867e6a13d3976c07506c31d71681bc4921334dda8c5958da5d91f2e939ac",
}


def test_the_library_is_as_it_was_read() -> None:
    """Another release of PySyncObj may need other guards."""
    sources = {name: inspect.getsource(getattr(syncobj.SyncObj, name)) for name in READ}
    changed = [name for name in READ if hashlib.sha256(sources[name].encode()).hexdigest() != READ[name]]
    assert not changed, (
        f"PySyncObj has changed: read {', '.join(changed)} against the hazards again before a new release is pinned"
    )
