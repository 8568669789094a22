"""A name reads and changes what its rules allow, and nothing else."""

import asyncio

import pytest

from raftkv_core import commands as c
from raftkv_core.commands import Operator, Status, Target
from raftkv_core.commands.lease_ids import LeaseIdGenerator
from raftkv_core.errors import InvalidRequest, Refused
from raftkv_core.interfaces.consensus import Member
from raftkv_core.interfaces.transport import Finding, Store
from raftkv_server.auth import Administration, Forbidden, Unauthorized
from raftkv_server.locks import HolderInfo
from tests.support.waiting import until


def is_one(key):
    return c.compare(key, Target.VALUE, Operator.EQUAL, b"1")


REFUSED = {
    "get": lambda store: store.get(b"blue/a"),
    "get_many": lambda store: store.get_many([b"red/a", b"blue/a"]),
    "range": lambda store: store.range(b"red/", b"red1"),
    "query": lambda store: store.query(c.txn([], [c.op_get(b"red/a")], [c.op_get(b"blue/a")])),
    "history": lambda store: store.history(b"blue/a"),
    "usage": lambda store: store.usage(b"red"),
    "changes": lambda store: store.changes(0),
    "watch": lambda store: anext(store.watch(0, start=b"red/")),
    "propose": lambda store: store.propose(c.put(b"blue/a", b"")),
    "add_member": lambda store: store.add_member(Member("x", "127.0.0.1:1")),
    "remove_member": lambda store: store.remove_member("x"),
    "transfer_leadership": lambda store: store.transfer_leadership(None),
    "backup": lambda store: store.backup(),
    "statuses": lambda store: store.statuses(),
    "scrub": lambda store: store.scrub(),
    "names": lambda store: store.names(),
    "audit": lambda store: store.audit({"event": "forged"}),
    "advertise": lambda store: store.advertise("etcd", ["http://127.0.0.1:1"]),
    "tell_findings": lambda store: store.tell_findings("http", []),
    "tell_figures": lambda store: store.tell_figures("http", {}),
}
FOR_EVERY_NAME = {
    "lease",
    "leases",
    "status",
    "members",
    "progress",
    "revision_at",
    "history_room",
    "quotas",
    "raise_floor",
    "quiet_until",
    "standing",
    "leader_monitor",
    "client_urls",
    "names_unconfirmed",
    "close",
}


def test_every_store_method_has_an_access_policy():
    """A new method must be refused below, or be listed as safe for every name."""
    assert {name for name in dir(Store) if name[0] != "_"} == REFUSED.keys() | FOR_EVERY_NAME


@pytest.mark.parametrize("method", REFUSED)
async def test_forbidden_requests_never_reach_the_store(teams, method):
    """Each request raises Forbidden, and the audit log records it."""
    with pytest.raises(Forbidden, match=r"^red "):
        await REFUSED[method](teams.red)
    assert teams.store.asked == []
    await until(lambda: teams.store.audited)
    assert [(event["event"], event["name"]) for event in teams.store.audited] == [("refused", "red")]


COMMANDS = {
    "put where it reads": (c.put(b"config/a", b""), "write", "config/a"),
    "put beside the prefix": (c.put(b"red", b""), "write", "red"),
    "put in turn": (c.put(b"blue/a", b"", idempotency_key=b"red/;turn=1"), "write", "blue/a"),
    "put of a long key": (c.put(b"b" * 300, b""), "write", "b" * 300),
    "put with a time": (c.put(b"blue/a", b"", ttl_ms=1), "write", "blue/a"),
    "add": (c.add(b"blue/a", 0), "write", "blue/a"),
    "delete": (c.delete(b"blue/a"), "write", "blue/a"),
    "delete to the end": (c.delete(b"red/", b""), "write", "*"),
    "delete over the border": (c.delete(b"red/", b"red0\0"), "write", "red*"),
    "compare": (c.txn([is_one(b"blue/a")], []), "read", "blue/a"),
    "else": (c.txn([], [], [c.op_put(b"blue/a", b"")]), "write", "blue/a"),
    "get": (c.txn([], [c.op_get(b"config/", b"")]), "read", "*"),
    "leased": (c.txn([], [c.op_add(b"red/a", 1), c.op_add(b"blue/a", 1)]), "write", "blue/a"),
    "nested": (c.txn([], [c.op_txn([], [], [c.op_txn([is_one(b"blue/a")], [])])]), "read", "blue/a"),
    "range compare": (c.txn([c.compare(b"red/", Target.MOD, Operator.LESS, 1, end=b"")], []), "read", "*"),
    "count": (c.txn([], [c.op_range(b"blue/", b"blue0", count=True)]), "read", "blue/*"),
    "wide delete": (c.txn([], [c.op_delete_range(b"config/", b"config0")]), "write", "config/*"),
    "keeping": (c.txn([], [c.op_put_keeping(b"blue/a", None, lease=None)]), "write", "blue/a"),
    "compact": (c.compact(0), "admin", ""),
    "settings": (c.settings({"tick_ms": 100}), "admin", ""),
    "own quota": (c.quota_remove(b"red/"), "admin", ""),
    "own rights": (c.name_add("red", admin=True), "admin", ""),
    "other name": (c.name_remove("blue"), "admin", ""),
    "node's command": (c.expire(1, 1), "admin", ""),
}


@pytest.mark.parametrize(("command", "right", "rule"), COMMANDS.values(), ids=COMMANDS)
async def test_every_part_of_a_command_is_checked(teams, command, right, rule):
    """The error has name, right, and the rule that would allow it."""
    with pytest.raises(Forbidden) as raised:
        await teams.red.propose(command)
    assert (raised.value.name, raised.value.right, raised.value.rule) == ("red", right, rule)
    assert teams.store.commands == []


@pytest.mark.parametrize("command", [b"", b"\x97\x01", b"\x92\x03\xc0", b"\x93\x19\xc4\x01a\x90", b"\x91" * 5000])
async def test_malformed_commands_are_refused(teams, command):
    """Invalid bytes never reach the store, nor does a command that names its own author."""
    with pytest.raises(InvalidRequest):
        await teams.red.propose(command)
    assert teams.store.commands == []


async def test_permission_error_reports_the_missing_permission(teams):
    """The error names the refused operation of a transaction, or the ranges that the caller may read."""
    with pytest.raises(Forbidden, match=r"^red may not write 'a\\n' \(else\[1\] of the transaction\)$"):
        await teams.red.propose(c.txn([], [], [c.op_get(b"red/a"), c.op_delete(b"a\n")]))
    with pytest.raises(Forbidden, match=r"not read all of '\*'; it may read 'config/\*', 'locks/red\*', 'red/\*'$"):
        await teams.red.range(b"", None)


async def test_read_only_user_transactions_are_not_proposed_to_the_log(teams):
    """They are reads, even the empty one that settles a call. A user who may read no key is refused."""
    reader, scraper = await teams.add("reader", read=["config/*"]), await teams.add("scraper", metrics=True)
    teams.store.put(b"config/a", b"1")
    teams.store.reset()
    assert (await reader.propose(c.txn([is_one(b"config/a")], []))).payload == [True, []]
    assert (await reader.propose(c.txn([], [], idempotency_key=b"me;turn=1"))).status == Status.OK
    for send in (scraper.propose, scraper.query):
        with pytest.raises(Forbidden, match="may not read any key"):
            await send(c.txn([], []))
    assert teams.store.commands == []


async def test_user_who_lost_write_permission_cannot_cancel_an_unresolved_write(teams):
    """Success of an empty transaction with the write's idempotency key would wrongly mean not applied."""
    await teams.red.propose(c.put(b"red/a", b"", idempotency_key=b"once"))
    await teams.names.remove("red", write=["red/*", "locks/red*"])
    with pytest.raises(Forbidden, match="cannot give up a write"):
        await teams.red.propose(c.txn([], [], idempotency_key=b"once"))


async def test_permissions_are_rechecked_before_a_query_returns(teams):
    """A name that lost its rights while the query waited gets no data."""
    teams.store.hold()
    reading = asyncio.ensure_future(teams.red.query(c.txn([], [c.op_get(b"config/a")])))
    await until(lambda: teams.store.held)
    (waiter,) = teams.store.held
    teams.store.held.clear()
    teams.store.release()
    await teams.names.remove("red")
    waiter.set_result(None)
    with pytest.raises(Unauthorized):
        await reading


async def test_user_can_read_and_write_permitted_keys(teams):
    """Writing includes reading, and each record says who wrote it last."""
    teams.store.put(b"config/a", b"1")
    operations = [c.op_put(b"red/a", b"1", attributes={"raftkv.writer": "blue", "type": "x"}), c.op_add(b"red/n", 2)]
    assert (await teams.red.propose(c.txn([is_one(b"config/a")], operations))).payload[0]
    await teams.red.propose(c.put(b"red/b", b"3"))
    rows = (await teams.red.range(b"red/", b"red0")).rows
    assert [(record.value, record.writer) for _key, record in rows] == [(b"1", "red"), (b"3", "red"), (b"2", "red")]
    assert rows[0][1].attributes["type"] == "x"
    await teams.store.propose(c.add(b"red/n", 1))
    assert teams.store.record(b"red/n").writer == ""


async def test_lease_is_accessible_only_to_its_owner_and_admins(teams):
    """Other users cannot see, renew, revoke or use the lease; an admin can."""
    red, blue = teams.red, teams.blue
    await red.propose(c.lease_grant(7, 9_000))
    await red.propose(c.put(b"red/a", b"", lease=7))
    await red.propose(c.put(b"red/b", b"", lease=8, ttl_ms=9_000))
    await blue.propose(c.lease_grant(9, 9_000))
    await teams.store.propose(c.lease_grant(10, 9_000))
    for lease in (7, 8, 10):
        put = c.op_put(b"blue/a", b"", lease=lease)
        for command in (c.lease_keepalive([9, lease]), c.lease_revoke(lease), c.txn([], [put])):
            with pytest.raises(Forbidden, match="does not belong to blue"):
                await blue.propose(command)
        with pytest.raises(Forbidden, match="does not belong to blue"):
            await blue.lease(lease)
    assert (await blue.lease(6))[0] is None
    assert [each.lease for each in (await blue.leases(limit=1))[0]] == [9]
    assert [each.lease for each in (await red.leases())[0]] == [7, 8]
    boss = await teams.add("boss", admin=True)
    await boss.propose(c.put(b"blue/secret", b"", lease=7))
    assert (await red.lease(7))[0].keys == [b"red/a"]
    assert len((await boss.leases())[0]) == 4
    assert (await boss.propose(c.lease_revoke(8))).payload == 1


async def test_renewing_or_revoking_a_lease_requires_write_permission_on_its_keys(teams):
    """A holder that lost its right to a lock cannot renew or end it; its other leases go on."""
    claim = await teams.red.claims(b"locks").claim("red-job", HolderInfo(), ttl_ms=9_000)
    await teams.red.propose(c.put(b"red/a", b"", lease=7, ttl_ms=9_000))
    await teams.names.remove("red", write=["locks/red*"])
    for command in (c.lease_keepalive([claim.lease]), c.lease_revoke(claim.lease)):
        with pytest.raises(Forbidden, match="no longer write"):
            await teams.red.propose(command)
    assert (await teams.red.propose(c.lease_keepalive([claim.lease, 7]))).payload == [0, 9_000]
    await teams.names.add("red", write=["locks/*"], token=False)
    assert (await teams.red.propose(c.lease_keepalive([claim.lease]))).payload == [9_000]


async def test_read_only_user_cannot_create_leases(teams):
    """A read-only name cannot create leases, which would let it fill the store."""
    reader = await teams.add("reader", read=["*"])
    with pytest.raises(Forbidden, match="cannot have leases"):
        await reader.propose(c.lease_grant(1, 1))


@pytest.mark.parametrize("rights", [{"read": ["*"]}, {"metrics": True}])
async def test_user_without_write_permission_proposes_no_change(teams, rights):
    """Not even one that could have no effect reaches the log."""
    name = await teams.add("idle", **rights)
    index = teams.store.index
    nothing = c.txn([], [], [c.op_delete_range(b"b", b"a")])
    for command in (c.lease_grant(1, 1), c.lease_keepalive([1]), c.lease_revoke(1), c.compact(0), nothing):
        with pytest.raises(Forbidden):
            await name.propose(command)
    with pytest.raises(Forbidden):
        await name.claims(b"locks").claim("job", HolderInfo(), ttl_ms=9_000)
    assert teams.store.index == index


async def test_locks_need_permission_for_their_keys(teams):
    """Taking, releasing, inspecting and watching a lock all need a right on its keys."""
    mine = await teams.red.claims(b"locks").claim("red-job", HolderInfo(), ttl_ms=9_000)
    locks = teams.blue.claims(b"locks")
    for request in (
        locks.standing("red-job"),
        locks.changed("red-job", 0, 1.0),
        locks.claim("red-job", HolderInfo(), ttl_ms=1, wait_s=1.0),
        locks.release("red-job", mine.lease),
    ):
        with pytest.raises(Forbidden, match="locks/red-job/"):
            await request
    assert await teams.red.claims(b"locks").release("red-job", mine.lease)


@pytest.mark.parametrize("key", [b"same", b"same;turn=1"])
async def test_idempotency_keys_are_per_user(teams, key):
    """Another name neither gets the first one's answer nor is refused because of it."""
    shared = await teams.add("shared", write=["red/*"])
    command = c.add(b"red/n", 1, idempotency_key=key)
    outcomes = [await store.propose(command) for store in (teams.red, shared, teams.store, teams.red, shared)]
    assert [(each.payload, each.replayed) for each in outcomes] == [
        *((1, False), (2, False), (3, False)),
        *((1, True), (2, True)),
    ]
    assert len({LeaseIdGenerator(key, name)() for name in ("", "red", "shared")}) == 3


async def test_one_user_cannot_use_up_the_idempotency_keys(teams):
    """A name may hold as many keys as are still free. No key is forgotten early, and expired keys make room."""
    teams.store.apply(c.settings({"dedupe_keys": 8, "dedupe_ttl_ms": 1_000}))

    async def statuses(store, count):
        puts = [c.put(b"%s/a" % store.name.encode(), b"", idempotency_key=b"%d" % n) for n in range(count)]
        return [(await store.propose(put)).status for put in puts]

    assert await statuses(teams.red, 6) == [Status.OK] * 4 + [Status.DEDUPE_FULL] * 2
    assert await statuses(teams.blue, 3) == [Status.OK] * 2 + [Status.DEDUPE_FULL]
    assert await statuses(teams.red, 4) == [Status.OK] * 4
    for _ in range(3):
        teams.store.apply(c.tick(1, 1_000))
    assert await statuses(teams.blue, 4) == [Status.OK] * 4


async def test_one_user_cannot_use_up_the_space_for_idempotency_keys(teams):
    """A user may hold as many bytes as are still free, however few its keys are."""
    teams.store.apply(c.settings({"dedupe_bytes": 4_000}))
    puts = [c.put(b"red/a", b"", idempotency_key=b"%0100d" % number) for number in range(40)]
    statuses = [(await teams.red.propose(put)).status for put in puts]
    assert (statuses[0], statuses[-1]) == (Status.OK, Status.DEDUPE_FULL)

    outcome = await teams.blue.propose(c.put(b"blue/a", b"", idempotency_key=b"first"))
    assert outcome.status == Status.OK


async def test_metrics_and_digest_need_permissions(teams):
    """Figures need `metrics`, digest and warnings need `admin`, and `metrics` gives no access to keys."""
    teams.store.facts |= {"digest": "abc", "warnings": ["a port is open"]}
    teams.store.facts["findings"] = [Finding("files", "warning", "/etc/key is lost", "Restore /etc/key")._asdict()]
    teams.store.facts["findings"] += [
        Finding("port", "warning", "a port is open", "Close it", listed_in="warnings")._asdict(),
        Finding("disk", "critical", "the disk is full", "Add one", listed_in="alarms")._asdict(),
    ]
    watcher, boss = await teams.add("watcher", metrics=True), await teams.add("boss", admin=True)
    seen = await asyncio.gather(*(store.status() for store in (teams.red, watcher, boss)))
    assert [(bool(each["figures"]), each["digest"]) for each in seen] == [(False, ""), (True, ""), (True, "abc")]
    assert [each["warnings"] for each in seen] == [[], [], ["a port is open"]]
    assert [[finding["check"] for finding in each["findings"]] for each in seen] == [
        ["disk"],
        ["disk", "files"],
        ["files", "port", "disk"],
    ]
    assert ["/etc/key" in str(each) for each in seen] == [False, False, True]
    watcher.require("metrics")
    for store, right in ((teams.red, "metrics"), (watcher, "admin"), (watcher, "read")):
        with pytest.raises(Forbidden):
            store.require(right, b"red/a")


async def test_only_admins_manage_users(teams):
    """The list shows ids of tokens, never tokens or their hashes."""
    mine = Administration(teams.red)
    for request in (mine.list(), mine.add("x"), mine.remove("blue"), mine.can("blue", "admin")):
        with pytest.raises(Forbidden, match="red lacks the permission admin"):
            await request
    names = Administration(await teams.add("boss", admin=True))
    added = await names.add("blue", read=["motd"], subject="blue.example")
    blue = (await names.list())["names"][0]
    assert (blue["read"], blue["write"], blue["subject"]) == (["motd"], ["blue/*", "locks/blue*"], "blue.example")
    assert [len(token["id"]) for token in blue["tokens"]] == [8, 8]
    assert blue["tokens"][1]["id"] == added["id"]
    assert await names.can("red", "read", b"red/a") == {"allowed": True, "rule": "red/*"}
    assert await names.can("red", "write", b"config/a") == {"allowed": False, "rule": ""}


@pytest.mark.parametrize(
    ("name", "what", "said"),
    [
        ("green", {}, "there is no user green"),
        ("red", {"read": ["red/*"]}, "red has no read permission 'red/"),
        ("red", {"token_id": "00000000", "write": ["red/*"]}, "red has no token 00000000"),
        ("red", {"admin": True}, "red has no permission admin"),
    ],
)
async def test_removing_a_nonexistent_item_fails(teams, name, what, said):
    """A typing error must not pass for a withdrawn right; nothing changes."""
    before = await teams.names.list()
    with pytest.raises(Refused, match=said):
        await teams.names.remove(name, **what)
    assert await teams.names.list() == before


async def test_backup_stops_when_its_permission_is_revoked(teams):
    """No further chunk is sent after it was withdrawn."""
    archive = await teams.add("archive", backup=True, metrics=True)
    snapshot = await archive.backup()
    await teams.names.remove("archive", backup=True)
    with pytest.raises(Forbidden, match="archive lacks the permission backup"):
        await anext(snapshot.chunks())
