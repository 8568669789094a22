"""The rules of the findings `writes_fail`, `reads_fail` and `elections`.

`tests/integration/test_symptoms.py` causes them on real nodes.
"""

import asyncio
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv_core import errors
from raftkv_core.values import Finding
from raftkv_server._util.failure_streaks import FailureStreaks
from raftkv_server.auth import Forbidden
from raftkv_server.locks import Held
from raftkv_server.node.health.symptoms import FailingRequests, RepeatedElections
from raftkv_server.reads.store import ReadingStore

DOWN = errors.Unavailable("it is down")
RECURRING = (0, 4, 8, 12, 16)


class Member:
    def __init__(self):
        self.now, self.others, self.is_out_of_service = 0.0, [], False
        self.streaks = FailureStreaks(now=lambda: self.now)
        self.status = SimpleNamespace(term=1, leader="a")
        self.requests = FailingRequests(
            self.streaks, lambda: self.others, lambda: self.is_out_of_service, lambda: self.status
        )
        self.requests.poll()
        self.elections = RepeatedElections(lambda: self.now)

    def fail_writes(self, times=(0, 5, 15), error=DOWN, waited_s=0, timeout_s=None):
        for time in times:
            self.now = time
            self.streaks.writes.add_error(error, waited_s, timeout_s)

    def fail_some_writes(self, times=RECURRING, **failure):
        """Fail a write at each of `times`, and let another one succeed after it."""
        for time in times:
            self.fail_writes([time], **failure)
            self.streaks.writes.state.count = 0

    def observe(self, term, unrequested_term, leader="a", role="follower", **figures):
        self.now += 1
        figures["unrequested_term"] = unrequested_term
        self.elections.poll(SimpleNamespace(term=term, leader=leader, role=role, figures=figures))

    def severities(self):
        return {each.check: each.severity for each in (*self.requests.findings(), *self.elections.findings())}


@pytest.fixture
def member():
    return Member()


@pytest.mark.parametrize(
    ("times", "is_reported"), [((0, 1, 15), True), ((0, 600, 1_200), True), ((0, 60), False), (range(15), False)]
)
def test_failing_writes_are_reported_after_three_failures_over_15_seconds(member, times, is_reported):
    """Neither two failures nor a short burst is reported, while a rare client's failures add up."""
    member.fail_writes(times)
    assert member.severities() == ({"writes_fail": "critical"} if is_reported else {})


def test_write_failure_finding_becomes_a_note_when_idle_and_clears_after_a_success(member):
    """The next failure makes the note critical again, and failures before a success are forgotten."""
    member.fail_writes()
    member.now += 30
    assert member.severities() == {"writes_fail": "note"}
    member.fail_writes([50])
    assert member.severities() == {"writes_fail": "critical"}
    member.streaks.writes.state.count = 0
    member.fail_writes([51, 52, 53])
    assert member.severities() == {}


@pytest.mark.parametrize(
    ("error", "waited_s", "timeout_s", "counts"),
    [
        (errors.OutcomeUnknown("late"), 5, None, True),
        (errors.OutcomeUnknown("late"), 1, 1, True),
        (errors.OutcomeUnknown("late"), 0.3, 0.001, False),
        (DOWN, 0.001, 0.5, True),
        (errors.Overloaded("a queue is full"), 0, None, True),
        (errors.Overloaded("too fast", code="rate_limited"), 0, None, False),
        (errors.Refused("it raised", code="check_failed"), 0, None, True),
        (errors.InvalidRequest("bad value", code="check_refused"), 0, None, False),
        (errors.Unavailable("too new", code="revision_not_reached"), 5, None, False),
        (errors.NoSpace("full"), 0, None, False),
        (Forbidden("no"), 0, None, False),
        (Held("another client has the lock", []), 0, None, False),
        (errors.StorageError("unreadable"), 0, None, True),
        (asyncio.CancelledError(), 2, None, True),
        (asyncio.CancelledError(), 0.05, None, False),
    ],
    ids=repr,
)
def test_only_server_side_errors_count_as_request_failures(member, error, waited_s, timeout_s, counts):
    """A caller's mistakes, limits and tiny timeouts raise no finding."""
    member.fail_writes(error=error, waited_s=waited_s, timeout_s=timeout_s)
    assert bool(member.severities()) == counts


@pytest.mark.parametrize(
    ("times", "is_reported"),
    [
        (RECURRING, True),
        (range(0, 125, 25), True),
        (range(0, 300, 30), False),
        (range(15), False),
        ((0, 5, 10, 15), False),
        ([0] * 100 + [10] * 100 + [20] * 100, False),
    ],
    ids=["often", "seldom", "too seldom", "too brief", "too few", "three bursts"],
)
def test_failures_between_successes_are_a_warning_if_they_recur(member, times, is_reported):
    """Failures must fall into five different seconds, over 15 s, and less than 30 s apart."""
    member.fail_some_writes(times)
    assert member.severities() == ({"writes_fail": "warning"} if is_reported else {})


def test_warning_has_the_count_and_the_last_error_and_ends_30_seconds_after_the_last_failure(member):
    """A late failure prolongs the warning, and one after its end does not bring it back."""
    member.fail_some_writes()
    member.fail_some_writes([40, 40], error=errors.Unavailable("another cause"))
    member.now = 69
    (finding,) = member.requests.findings()
    assert finding.summary == "7 of its writes have failed, over 40 s; the last error, 29 s ago: another cause"
    member.now = 70
    assert member.severities() == {}
    member.fail_some_writes([71])
    assert member.severities() == {}


def test_total_failure_is_reported_only_as_critical(member):
    """One fault is one finding."""
    member.fail_writes(RECURRING)
    assert [each.severity for each in member.requests.findings()] == ["critical"]


@pytest.mark.parametrize(
    ("error", "waited_s", "timeout_s", "counts"),
    [
        (asyncio.CancelledError(), 10, None, False),
        (errors.OutcomeUnknown("late"), 2, 2, False),
        (errors.OutcomeUnknown("late"), 4.5, 4.5, True),
        (DOWN, 0.001, 2, True),
        (errors.Overloaded("too fast", code="rate_limited"), 0, None, False),
    ],
    ids=repr,
)
def test_clients_that_give_up_raise_no_warning(member, error, waited_s, timeout_s, counts):
    """Neither a disconnect nor a short timeout counts, but a prompt failure of an impatient client's request does."""
    member.fail_some_writes(error=error, waited_s=waited_s, timeout_s=timeout_s)
    assert bool(member.severities()) == counts


@pytest.mark.parametrize("change", [{"term": 2}, {"leader": None}])
def test_failures_around_leader_changes_do_not_add_up_to_a_warning(member, change):
    """Each step of a rolling deploy may fail some requests."""
    member.fail_some_writes(RECURRING[:3])
    member.status = SimpleNamespace(**vars(member.status) | change)
    member.requests.poll()
    member.status.leader = "b"
    member.fail_some_writes(RECURRING[3:])
    assert member.severities() == {}


def test_failures_of_a_member_that_was_out_of_service_leave_no_warning(member):
    """They are forgotten even if a success has followed them."""
    member.fail_some_writes()
    member.is_out_of_service = True
    member.requests.poll()
    member.is_out_of_service = False
    assert member.severities() == {}


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (errors.StorageError("unreadable"), {"reads_fail": "warning"}),
        (errors.Compacted("too old"), {}),
        (Forbidden("no"), {}),
        (errors.Overloaded("too many", code="too_many_watches"), {}),
        (errors.Unavailable("read faster", code="slow_client"), {}),
    ],
    ids=repr,
)
def test_watches_that_end_by_a_server_error_raise_only_the_warning(member, error, expected):
    """They are never critical, even if no read succeeds meanwhile."""
    for member.now in RECURRING:
        member.streaks.reads.add_watch_error(error)
    assert member.severities() == expected


@pytest.mark.parametrize(("min_revision", "failures"), [(None, 2), (99, 0)])
def test_cancelled_read_is_counted_as_a_failure_unless_it_waited_for_min_revision(min_revision, failures):
    """A client that gives up waiting for a future revision raises no finding."""
    streak = FailureStreaks(now=count(step=5).__next__).reads
    scheduler = Mock(run=AsyncMock(side_effect=asyncio.CancelledError))
    store = ReadingStore(scheduler, Mock(), streak, node_id="a", timeout_s=10)
    options = {"revision": 1, "min_revision": min_revision}
    for read in (store.get(b"a", **options), store.range(b"a", None, **options)):
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(read)
    assert streak.state.count == failures


def test_long_error_is_quoted_as_one_truncated_line(member):
    """A cut within a character, or an invalid one, does not break the status."""
    member.fail_writes(error=errors.Unavailable("a\n\udc80" + "é" * 1_000))
    (finding,) = member.requests.findings()
    assert finding.summary.endswith(": a ?" + "é" * 170)


@pytest.mark.parametrize(("check", "is_reported"), [("hung_storage", False), ("open_listener", True)])
def test_failing_writes_are_reported_unless_another_finding_explains_them(member, check, is_reported):
    """An unrelated critical finding does not hide failing writes."""
    member.others = [Finding(check, "critical", "", "")]
    member.fail_writes()
    assert bool(member.severities()) == is_reported


def test_writes_that_failed_during_quorum_loss_are_not_reported_once_quorum_returns(member):
    """An idle member is healthy as soon as the quorum is back."""
    member.is_out_of_service = True
    member.fail_writes()
    member.requests.poll()
    member.is_out_of_service = False
    assert member.severities() == {}


def test_five_elections_after_startup_cause_a_warning_that_lasts_ten_minutes(member):
    """The election at the start does not count."""
    for term in range(1, 7):
        assert member.severities() == {}
        member.observe(term, term)
        member.observe(term, term)
    assert member.severities() == {"elections": "warning"}
    member.now += 600
    assert member.severities() == {}


@pytest.mark.parametrize("is_transfer", [False, True])
def test_leader_counts_a_new_term_as_an_election_unless_it_was_a_transfer(member, is_transfer):
    """A paused leader receives no vote request, and learns only that another member leads."""
    for term in range(1, 11, 2):
        assert member.severities() == {}
        member.observe(term, 0, role="leader", transfer_term=0)
        for _ in range(2):
            member.observe(term + 1, 0, transfer_term=term if is_transfer else 0)
    assert member.severities() == ({} if is_transfer else {"elections": "warning"})


def test_split_votes_and_transfers_do_not_warn(member):
    """Many rounds without a winner are one election, and later transfers add none."""
    member.observe(1, 1)
    for term in range(2, 10):
        member.observe(term, term, leader=None)
    for term in range(9, 20):
        member.observe(term, 9)
    assert member.severities() == {}


def test_member_that_loses_the_same_leader_five_times_is_warned_about_its_link(member):
    """Each interruption counts once, however long it is, and the warning blames no election."""
    member.observe(1, 1)
    for _ in range(5):
        assert member.severities() == {}
        for leader in [None] * 7 + ["a"] * 5:
            member.observe(1, 1, leader=leader)
    (finding,) = member.elections.findings()
    assert (finding.check, finding.severity) == ("elections", "warning")
    assert finding.summary.startswith("it lost contact with the leader 5 times")
    assert "election" not in finding.remedy
    member.now += 600
    assert member.severities() == {}


@pytest.mark.parametrize(("role", "terms"), [("follower", range(2, 12)), ("starting", [1] * 10)])
def test_transfers_and_engine_restarts_are_no_lost_contact(member, role, terms):
    """A member has no leader for a moment during a leadership transfer, and after its engine has restarted."""
    member.observe(1, 1)
    for term in terms:
        member.observe(term, 1, leader=None, role=role)
        member.observe(term, 1, leader=None)
        member.observe(term, 1)
    assert member.severities() == {}


def test_elections_and_lost_contacts_add_up(member):
    """An election counts once although the member also had no leader, and the more common kind is reported."""
    member.observe(1, 1)
    for term in (1, 2, 3, 4, 4):
        assert member.severities() == {}
        member.observe(term, term, leader=None)
        member.observe(term, term)
    (finding,) = member.elections.findings()
    assert finding.summary.startswith("the leader was lost 5 times")
