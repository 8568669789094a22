"""The commands of a move keep another store's numbers, and keep all other writes out until it ends."""

from __future__ import annotations

import asyncio

import pytest

from raftkv_core import commands as c
from raftkv_core.commands import MovedKey, MovedName, Status
from raftkv_core.commands.principal import as_principal, encode_principal
from raftkv_core.errors import Compacted
from raftkv_server.fsm.snapshots.new_epoch import begin_new_epoch
from raftkv_server.fsm.storage.meta import read_meta
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.verify import contradictions
from tests.server.fsm.harness import Node
from tests.support.old_formats import raise_format

LEASE = 7
HELD = MovedKey(b"app/lock", b"me", LEASE, 20, 20, 1)
PLAIN = MovedKey(b"app/a", b"1", 0, 3, 40, 9)


def copy(revision, *keys, source="etcd", is_last=True):
    return c.move_copy(source, revision, keys, is_last=is_last)


@pytest.fixture
def node(storages):
    """It follows at revision 50. After the test, its tables must agree with each other."""
    node = Node(storages)
    node.begin()
    assert statuses(node, raise_format(8), copy(50, HELD, is_last=False), copy(50, PLAIN)) == [Status.OK] * 3
    yield node
    node.commit()
    with node.storage.read() as txn:
        assert not contradictions(txn)
    node.close()


def statuses(node, *sent):
    return [outcome.status for command in sent for outcome in node.do(command)]


def record(node, key):
    row = node.machine.buffer.get("kv", b"k" + key)
    return row and c.decode_record(row)[:4]


def test_migrated_keys_keep_the_revisions_they_had_in_etcd(node):
    """A repeated command changes nothing."""
    sent = [
        c.move_replay("etcd", 51, [MovedKey(b"app/a", b"2", 8, 3, 51, 10), MovedKey(b"new", b"", 0, 51, 51, 1)]),
        c.move_replay("etcd", 52, [MovedKey(b"new")]),
    ]
    assert {*statuses(node, *sent, *sent, copy(50, PLAIN))} == {Status.OK}
    assert (node.machine.revision, node.machine.compacted) == (52, 50)
    assert [record(node, key) for key in (b"app/a", b"app/lock", b"new")] == [
        (3, 51, 10, 8),
        (20, 20, 1, LEASE),
        None,
    ]


@pytest.mark.parametrize(
    ("command", "status"),
    [
        (c.move_replay("etcd", 52, [MovedKey(b"app/a")]), Status.FUTURE_REVISION),
        (c.move_replay("etcd", 51, [MovedKey(b"app/a"), MovedKey(b"missing")]), Status.INVALID),
        (c.move_replay("etcd", 51, [MovedKey(b"app/a", b"2", 0, 3, 51, 2)]), Status.INVALID),
        (c.move_replay("another", 51, [MovedKey(b"app/a")]), Status.INVALID),
        (copy(60, source="another"), Status.INVALID),
        (c.move_end("etcd", 51), Status.INVALID),
        (c.put(b"b", b""), Status.MOVING),
        (c.delete(b"app/a"), Status.MOVING),
        (c.txn([], [c.op_put(b"b", b"")], []), Status.MOVING),
        (c.lease_grant(9, 1_000), Status.MOVING),
        (c.lease_revoke(LEASE), Status.MOVING),
        (c.skip_revisions(99), Status.MOVING),
    ],
)
def test_store_under_migration_refuses_other_writes(node, command, status):
    """Neither a client, nor another move, nor a revision that does not fit."""
    before = node.machine.digest, node.machine.digest_local
    assert statuses(node, command) == [status]
    assert (node.machine.digest, node.machine.digest_local) == before


def test_newer_migration_copy_replaces_the_older_copy(node):
    """The migration can neither replay nor finish before the last part of the newer copy."""
    replay = c.move_replay("etcd", 51, [MovedKey(b"app/a")])
    assert statuses(node, replay, copy(70, MovedKey(b"app/lock"), PLAIN, is_last=False)) == [Status.OK] * 2
    late = copy(69), c.move_replay("etcd", 70, [MovedKey(b"app/a")]), c.move_end("etcd", 69)
    assert Status.OK not in statuses(node, *late)
    assert (
        statuses(node, copy(70), c.move_end("etcd", 70), c.move_end("etcd", 70), c.put(b"b", b"")) == [Status.OK] * 4
    )
    assert [record(node, key) for key in (b"app/a", b"app/lock", b"b")] == [(3, 40, 9, 0), None, (71, 71, 1, 0)]
    assert statuses(node, copy(80)) == [Status.INVALID]


def test_command_for_a_finished_migration_reports_that_the_migration_has_finished(node):
    """The error must not advise a new cluster, as this cluster has the clients' writes."""
    node.do(c.move_end("etcd", 50))
    assert "has finished the migration" in node.do(c.move_leases("etcd", {LEASE: 0}))[0].payload


def test_migration_requires_an_empty_store(storages):
    """It takes one whose keys are gone, unless that has used later revisions."""
    node = Node(storages)
    node.begin()
    assert statuses(node, raise_format(8), c.put(b"a", b""), copy(50))[-1] == Status.INVALID
    assert statuses(node, c.delete(b"a"), copy(1), copy(50))[1:] == [Status.INVALID, Status.OK]
    node.close()


def test_lease_gets_its_full_ttl_when_the_migration_finishes(node):
    """The duration of the migration does not matter. A lease with keys is never dropped."""
    node.do(c.move_leases("etcd", {LEASE: 2_000, 8: 2_000}), c.move_leases("etcd", {LEASE: 0, 8: 0}))
    node.do(*[c.tick(1, 1_000)] * 10)
    (due,) = node.machine.leases.due(10)
    assert statuses(node, c.expire(*due), c.move_end("etcd", 50), c.expire(*due)) == [
        Status.MOVING,
        Status.OK,
        Status.OK,
    ]
    assert record(node, HELD.key)
    node.do(*[c.tick(1, 1_000)] * 4)
    node.do(c.expire(*node.machine.leases.due(10)[0]))
    assert not record(node, HELD.key)


def test_migrated_lease_is_shared_by_users_who_may_write_its_keys(node):
    """Any other lease stays its owner's."""
    names = [MovedName(name, write=[rule]) for name, rule in (("ann", "app/*"), ("bob", "app/*"), ("eve", "eve/*"))]
    number = node.do(c.move_names("etcd", names, 1), c.move_end("etcd", 50))[0].payload

    def by(name, *sent):
        return {*statuses(node, *(as_principal(encode_principal(name, number), each) for each in sent))}

    renew, attach = c.lease_keepalive([LEASE]), c.put(b"eve/a", b"", lease=LEASE)
    assert by("eve", renew, attach, c.lease_revoke(LEASE)) == {Status.FORBIDDEN}
    assert by("ann", renew, c.lease_grant(9, 1_000)) == {Status.OK}
    assert by("bob", c.lease_keepalive([9])) == {Status.FORBIDDEN}
    assert by("bob", renew, c.put(b"app/b", b"", lease=LEASE), c.lease_revoke(LEASE)) == {Status.OK}


def test_migrated_users_do_not_replace_local_users(node):
    """A name that an admin has made here is neither changed nor removed."""
    node.do(c.name_add("own", ["a*"]), c.move_names("etcd", [MovedName("ann"), MovedName("bob")], 1))
    assert statuses(node, c.move_names("etcd", [MovedName("own", admin=True)], 1)) == [Status.INVALID]
    node.do(c.move_names("etcd", [MovedName("bob")], 1))
    assert sorted(each.name for each in node.machine.users.principals.values()) == ["bob", "own"]


def test_migration_survives_a_restart_but_not_a_restore(node):
    """A restored store has other revisions, so it could not go on."""
    node.commit()
    node.restart()
    assert statuses(node, c.put(b"b", b"")) == [Status.MOVING]
    node.commit()
    with node.storage.write() as txn:
        begin_new_epoch(txn)
        assert read_meta(txn).identity.move is None


def test_reading_changes_at_the_revision_copied_from_etcd_raises_compacted():
    """etcd had a change there, which the copy cannot show."""

    async def scenario():
        store = MachineStore()
        store.apply(raise_format(8))
        store.apply(copy(40, PLAIN))
        with pytest.raises(Compacted):
            await store.changes(39, from_compacted=True)

    asyncio.run(scenario())
