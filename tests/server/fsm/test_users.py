"""Names are part of the replicated state, and commands that carry one are applied alike on every member."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core import commands as c
from raftkv_core.commands import Op, Status
from raftkv_core.commands.principal import PRINCIPAL_HEAD, encode_principal, principal_head
from raftkv_core.errors import StreamInvalid
from raftkv_server.fsm import users as names
from raftkv_server.fsm.storage.meta import USERS_KEY
from raftkv_server.fsm.storage.scrub import find_damage
from tests.server.fsm.harness import Node
from tests.server.fsm.strategies import compare_and_sets
from tests.support.old_formats import raise_format

RED, BLUE, GONE = (principal_head(encode_principal(*each)) for each in (("red", 1), ("blue", 2), ("red", 9)))
TEAMS = (c.name_add("red", write=["*"]), c.name_add("blue", write=["*"]))

_KEYS = st.sampled_from([b"a", b"b"])
_ONCE = st.sampled_from([None, None, b"x", *(b"me;turn=%d" % turn for turn in range(1, 5))])
_COMMANDS = st.one_of(
    compare_and_sets,
    st.builds(c.put, _KEYS, st.just(b"1"), idempotency_key=_ONCE),
    st.builds(c.put, _KEYS, st.just(b"2"), idempotency_key=_ONCE),
    st.builds(c.put, _KEYS, st.just(b"3"), lease=st.just(7), ttl_ms=st.sampled_from([0, 900])),
    st.builds(c.add, _KEYS, st.just(1), idempotency_key=_ONCE),
    st.sampled_from([c.lease_keepalive([7]), c.lease_revoke(7), c.tick(1, 1_000), c.delete(b"a")]),
    st.sampled_from(
        [c.lease_grant(8, 900), c.put(b"b", b"", lease=9, ttl_ms=900), c.name_limit("red", {"leases": 1})]
    ),
    st.just(c.txn([], c.op_puts([b"%d" % number for number in range(9)], [b""] * 9))),
)


@given(st.lists(st.tuples(st.sampled_from([b"", RED, RED, BLUE, GONE]), _COMMANDS), min_size=1, max_size=25))
def test_user_state_is_the_same_with_batching_and_after_a_restart(storages, sent):
    """Runs of puts give the rows of single commands, and a member that restarts counts idempotency keys alike."""
    settings = {"dedupe_keys": 4, "dedupe_ttl_ms": 1_000}
    sent = [head + command for head, command in sent]
    with Node(storages) as quick, Node(storages) as slow, pytest.MonkeyPatch.context() as patch:
        for node in (quick, slow):
            node.begin(settings)
            node.do(*TEAMS)
        outcomes = quick.do(*sent)
        patch.setattr("raftkv_server.fsm.apply.apply_put_run", lambda *_: [])
        patch.setattr("raftkv_server.fsm.operations.transactions.bulk_put", lambda *_: False)
        for command, outcome in zip(sent, outcomes, strict=True):
            assert slow.do(command) == [outcome]
            slow.commit()
            slow.restart(slow.machine.applied.index)
        assert (quick.machine.digest, quick.machine.digest_local) == (slow.machine.digest, slow.machine.digest_local)
        assert quick.machine.leases.counts == slow.machine.leases.counts


def test_format_version_is_raised_only_when_a_user_is_created(begun):
    """A refused change or command does not raise it. A token that expires needs the next one."""
    refused = begun.do(c.name_remove("red"), RED + c.put(b"a", b""))
    assert [outcome.status for outcome in refused] == [Status.NO_SUCH_NAME, Status.RIGHTS_CHANGED]
    assert (begun.machine.state.format_version, begun.machine.users.row) == (2, b"")
    begun.do(*TEAMS)
    assert begun.machine.state.format_version == 4
    begun.do(c.name_add("red", digest=b"t" * 32, expires_s=1))
    assert begun.machine.state.format_version == 5


def test_changing_the_permissions_of_a_user_keeps_its_rate_limits(begun):
    """Only the named limits change, and a change of rights keeps them. An admin's do not count."""
    begun.do(
        *TEAMS, c.name_limit("red", {"reads": 9, "writes": 5}), c.name_limit("red", {"reads": None, "leases": 0})
    )
    begun.do(c.name_add("red", read=["a"]), c.name_remove("red", read=["a"]))
    assert (begun.machine.state.format_version, begun.machine.users.limits) == (
        6,
        {"red": {"writes": 5, "leases": 0}},
    )
    outcomes = begun.do(c.name_add("red", admin=True), c.name_limit("green", {"reads": 1}))
    assert (begun.machine.users.limits, outcomes[1].status) == ({}, Status.NO_SUCH_NAME)


def test_user_lease_limit_is_enforced(begun, storages):
    """Every kind of lease counts, also on a member that got a snapshot. One may replace another."""

    def with_ttl(key, lease):
        return c.op_put(key, b"", lease=lease, ttl_ms=900)

    begun.do(*TEAMS, c.name_limit("red", {"leases": 2}))
    begun.do(RED + c.lease_grant(1, 900), RED + c.txn([], [with_ttl(b"a", 2)]), BLUE + c.lease_grant(3, 900))
    with Node(storages) as other:
        other.install(begun.stream())
        for node in (begun, other):
            before = node.machine.digest, node.machine.digest_local
            wide = c.txn([], [c.op_txn([], [with_ttl(b"a", 4), with_ttl(b"b", 5)])])
            refused = node.do(RED + c.lease_grant(4, 900), RED + c.put(b"b", b"", ttl_ms=900), RED + wide)
            assert {each.status for each in refused} == {Status.TOO_MANY_LEASES}
            assert (node.machine.digest, node.machine.digest_local) == before
            sent = (c.put(b"a", b"", lease=4, ttl_ms=900), c.lease_revoke(1), c.lease_grant(5, 900))
            assert [each.status for each in node.do(*(RED + each for each in sent))] == [Status.OK] * 3
            assert node.machine.leases.counts == {"red": 2, "blue": 1}


def test_users_are_included_in_snapshots_and_digests(begun, storages):
    """A stream carries names, the owners of leases, and the longest idempotency key of the longest name."""
    before = begun.machine.digest_local
    long = principal_head(encode_principal("n" * 64, 3))
    begun.do(*TEAMS, c.name_add("n" * 64, write=["*"]))
    assert begun.machine.digest_local != before
    begun.do(long + c.lease_grant(7, 9_000, idempotency_key=b"k" * 128))
    with Node(storages) as other:
        other.install(begun.stream())
        assert other.machine.users.row == begun.machine.users.row
        sent = (long + c.lease_grant(7, 9_000, idempotency_key=b"k" * 128), RED + c.lease_revoke(7))
        assert [(each.status, each.replayed) for each in other.do(*sent)] == [(0, True), (Status.FORBIDDEN, False)]
        other.commit()
        with other.storage.read() as txn:
            assert find_damage(txn) == ""
    with begun.storage.write() as txn:
        txn.put("meta", USERS_KEY, begun.machine.users.row.replace(b"red", b"rex"))
        txn.commit()
    with Node(storages) as other, pytest.raises(StreamInvalid):
        other.install(begun.unchecked_stream())


def test_full_user_table_accepts_removals(begun, monkeypatch):
    """At the size limit, additions are refused and removals succeed. The rules of one name are limited too."""
    begun.do(*TEAMS)
    assert begun.do(c.name_add("red", read=[f"{n}" for n in range(256)]))[0].status == Status.TOO_LARGE
    monkeypatch.setattr(names, "USERS_BYTES_MAX", 10)
    statuses = [each.status for each in begun.do(c.name_add("green"), c.name_remove("red", write=["*"]))]
    assert statuses == [Status.TOO_LARGE, Status.OK]


@pytest.mark.parametrize("command", [c.put(b"a", b"1"), c.add(b"a", 1, idempotency_key=b"x")], ids=["put", "add"])
def test_command_labelled_with_its_author_has_the_same_result_since_format_6(begun, storages, command):
    """The data is that of a command without a name, even if a user has the label's name. Format 5 refuses it."""
    label = principal_head(encode_principal("red", 0))
    with Node(storages) as plain:
        plain.begin()
        for node in (begun, plain):
            node.do(*TEAMS, raise_format(5))
        assert begun.do(label + command)[0].status == Status.RIGHTS_CHANGED
        for node in (begun, plain):
            node.do(raise_format(6))
        assert begun.do(label + command, command) == plain.do(command, command)
        assert begun.machine.state.kv_digest == plain.machine.state.kv_digest


@pytest.mark.parametrize(
    "command", [PRINCIPAL_HEAD, PRINCIPAL_HEAD + b"\0" + c.put(b"a", b""), RED, RED + RED + c.put(b"a", b"")]
)
def test_a_malformed_author_is_refused(begun, command):
    """It never stops the node, and never passes for a command without a name."""
    begun.do(*TEAMS)
    assert begun.do(command)[0].status == Status.INVALID
    assert PRINCIPAL_HEAD[1] == Op.BY


@pytest.fixture(params=["no owner", "deleted owner"])
def orphaned(request, begun):
    """The leases 7 (key a/1), 8 (keys a/2 and b) and 9 (no key) have no owner. Red and blue may write `a/*`."""
    begun.do(*(c.name_add(name, write=["a/*"]) for name in ("red", "blue")), c.name_add("old", write=["*"]))
    owner = principal_head(encode_principal("old", 3)) if request.param == "deleted owner" else b""
    begun.do(*(owner + c.lease_grant(lease, 900) for lease in (7, 8, 9)))
    begun.do(*(owner + c.put(key, b"", lease=lease) for key, lease in ((b"a/1", 7), (b"a/2", 8), (b"b", 8))))
    begun.do(c.name_remove("old"), raise_format(9))
    return begun


def statuses(node, *sent):
    return [outcome.status for outcome in node.do(*sent)]


@pytest.mark.parametrize("use", [c.lease_keepalive([7]), c.put(b"a/3", b"", lease=7)], ids=["renewal", "put"])
def test_first_user_of_an_ownerless_lease_becomes_its_owner_since_format_10(orphaned, use):
    """It is then private and counts for that user. An admin uses it without taking it."""
    boss = principal_head(encode_principal("boss", 5))
    assert statuses(orphaned, RED + use) == [Status.FORBIDDEN]
    orphaned.do(c.format_10(), c.name_add("boss", admin=True))
    sent = [head + use for head in (boss, RED, BLUE, boss, RED)]
    assert statuses(orphaned, *sent) == [Status.OK, Status.OK, Status.FORBIDDEN, Status.OK, Status.OK]
    counts = orphaned.machine.leases.counts
    orphaned.commit()
    orphaned.restart(orphaned.machine.applied.index)
    assert (counts["red"], orphaned.machine.leases.counts) == (1, counts)


def test_user_cannot_use_an_ownerless_lease_that_is_empty_or_has_a_forbidden_key(orphaned):
    """This applies to renewals, puts and revokes. A refused command adopts no lease."""
    orphaned.do(c.format_10())
    for lease in 8, 9:
        uses = c.lease_keepalive([7, lease]), c.put(b"a/3", b"", lease=lease), c.lease_revoke(lease)
        assert statuses(orphaned, *(RED + use for use in uses)) == [Status.FORBIDDEN] * 3
    assert "red" not in orphaned.machine.leases.counts
    assert statuses(orphaned, BLUE + c.lease_revoke(7)) == [Status.OK]


def test_adopting_an_ownerless_lease_respects_the_lease_limit(orphaned):
    """The user's own leases in the same renewal are still renewed."""
    orphaned.do(c.format_10(), c.name_limit("red", {"leases": 1}), RED + c.lease_grant(1, 900))
    alone, together = orphaned.do(RED + c.lease_keepalive([7]), RED + c.lease_keepalive([7, 1]))
    assert (alone.status, together.payload) == (Status.TOO_MANY_LEASES, [0, 900])
    assert statuses(orphaned, BLUE + c.lease_keepalive([7])) == [Status.OK]


def test_new_owner_cannot_renew_or_revoke_a_lease_while_it_has_a_forbidden_key(orphaned):
    """The program that granted the lease attaches a key that the new owner may not write."""
    renew = RED + c.lease_keepalive([7])
    orphaned.do(c.format_10())
    assert statuses(orphaned, renew, renew, c.put(b"secret", b"", lease=7)) == [Status.OK] * 3
    assert statuses(orphaned, renew, RED + c.lease_revoke(7)) == [Status.FORBIDDEN] * 2
    assert statuses(orphaned, c.delete(b"secret"), renew) == [Status.OK] * 2
