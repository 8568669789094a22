"""A name with limits, behind the store that transports get. The ledger's clock stands still until a test moves it."""

import asyncio
from contextlib import aclosing, asynccontextmanager
from math import inf
from types import SimpleNamespace

import pytest

from raftkv_core import commands as c
from raftkv_core.commands import Operator, Status, Target
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Overloaded
from raftkv_core.interfaces.transport import Store
from raftkv_server.auth import Access, RateLimited, authorized_store
from raftkv_server.fsm.keys import range_txn
from raftkv_server.locks import HolderInfo
from raftkv_server.rates import metered_store, usage_reporter, worker_credit
from raftkv_server.rates.exemptions import BURST, RateLimitExemptions
from raftkv_server.rates.prefix_usage import UsageCounters
from raftkv_server.rates.token_buckets import SILENT_S, Ledger
from tests.server.auth.sign_ins import Table, later


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


async def limit(teams, **limits):
    """Limit `red`, and return the node's clock."""
    store, clock = teams.store, Clock()
    store._ledger = ledger = Ledger(store._machine, clock)
    store.tell_use, store.draw, store.count_watches = ledger.tell_use, ledger.draw, ledger.count_watches
    store.waive.__self__._now = clock
    await teams.names.limit("red", limits)
    store.reset()
    return clock


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(worker_credit, "HOLD_S", 0)
    monkeypatch.setattr(usage_reporter, "REPORT_INTERVAL_S", 0.005)
    monkeypatch.setattr(usage_reporter, "SURVEY_KEEP_S", 0)


async def passed(*calls):
    """Return how many of the calls were not refused for a rate."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(each, RateLimited) for each in results if isinstance(each, Exception)), results
    return sum(not isinstance(each, Exception) for each in results)


def put(store, value=b"", **options):
    return store.propose(c.put(b"red/a", value, **options))


async def go_into_debt(store):
    await store.propose(c.txn([], c.op_puts([b"red/%d" % number for number in range(500)], [b""] * 500)))
    assert not await passed(put(store))


async def test_rate_limit_is_shared_by_workers_and_enforced_before_proposing(teams):
    """A second's worth passes, whatever the worker and the credential. Other names do not notice."""
    other = Access(teams.store, {"badges": Table({b"badge": later("red")})})
    await other.start()
    second = (await teams.names.add("red"))["token"].encode()
    await limit(teams, writes=10)
    stores = [teams.red, teams.door.enter(second), other.door(names=True).enter(b"badge")]
    assert await passed(*(put(store) for store in stores * 20)) == len(teams.store.commands) == 10
    assert await passed(*(teams.blue.propose(c.put(b"blue/a", b"")) for _ in range(50))) == 50
    await other.close()


async def test_request_above_the_byte_rate_succeeds_and_throttles_later_requests(teams):
    """The error gives the retry delay. A changed limit applies at once, and an admin has no limit."""
    await limit(teams, write_bytes=1_000)
    await put(teams.red, bytes(11_000))
    with pytest.raises(RateLimited, match="red is over its limit of 1,000 written bytes") as refused:
        await put(teams.red)
    assert (refused.value.outcome, 5 < refused.value.retry_after_s < 10.1) == ("not_applied", True)
    await teams.names.limit("red", {"write_bytes": 1_001})
    assert [await passed(put(teams.red, bytes(11_000))) for _ in range(2)] == [1, 0]
    await teams.names.add("red", admin=True)
    assert await passed(put(teams.red)) == 1


async def test_token_bucket_allows_a_burst_of_one_second(teams):
    """However often workers ask, and however long they did not."""
    clock = await limit(teams, writes=1)
    granted = 0
    for step_s in [3_600] + [0.01] * 1_000:
        clock.now += step_s
        while credit := (await teams.store.draw("red", "writes", 200, 0))[0]:
            granted += credit
    assert 2_199 <= granted <= 2_200


RANGE = {"key": b"red/", "end": b"red0"}
WIDE_COMPARE = c.compare(b"red/", Target.MOD, Operator.GREATER, 0, end=b"red0")


@pytest.mark.parametrize(
    "read",
    [
        lambda red: red.range(b"red/", b"red0"),
        lambda red: red.changes(0, start=b"red/", end=b"red0"),
        lambda red: red.usage(b"red/"),
        lambda red: red.query(c.txn([], [c.op_get(**RANGE)])),
        lambda red: red.query(c.txn([WIDE_COMPARE], [])),
        lambda red: red.propose(c.txn([WIDE_COMPARE], [c.op_put(b"red/1", b"")])),
        lambda red: red.propose(c.txn([], [c.op_txn([], [c.op_range(**RANGE, limit=1, count=True)])])),
        lambda red: red.propose(c.delete(**RANGE)),
    ],
)
async def test_range_reads_are_charged_per_examined_row(teams, read):
    """Fifty rows use up a rate that forty gets would fit into; gets, locks and plain writes go on."""
    teams.store.apply(c.txn([], c.op_puts([b"red/%d/" % number for number in range(50)], [b""] * 50)))
    await limit(teams, reads=40)
    await read(teams.red)
    assert await passed(read(teams.red)) == 0
    claim = teams.red.claims(b"locks").claim("red1", HolderInfo(), ttl_ms=6_000, lease=1)
    assert await passed(teams.red.get(b"red/1"), claim, put(teams.red)) == 3
    assert (await teams.red.top())["callers"][0]["scan_debt_s"] > 0


@pytest.mark.parametrize(
    ("read", "reads"),
    [
        (lambda red: red.get_many([b"red/1"] * 50), 50),
        (lambda red: red.range(b"red/", b"red0", limit=0, count=True), 5),
        (lambda red: red.get(b"red/large"), 65),
        (lambda red: red.range(b"red/l", b"red0"), 65),
        (lambda red: red.query(c.txn([], [c.op_get(b"red/large")])), 65),
        (lambda red: red.status(), 20),
    ],
)
async def test_read_charge_depends_on_the_work_done(teams, monkeypatch, read, reads):
    """Counting is cheap; large values and the status are not."""
    teams.store.apply(c.txn([], c.op_puts([b"red/%d" % number for number in range(500)], [b""] * 500)))
    teams.store.put(b"red/large", bytes(1 << 20))
    await limit(teams, reads=1)
    monkeypatch.setattr(usage_reporter, "REPORT_INTERVAL_S", 3_600)
    await read(teams.red)
    assert (teams.red._metered.usage.take().totals, await passed(read(teams.red))) == ([0, 0, reads], 0)


async def test_quota_and_permission_refusals_are_counted(teams, monkeypatch):
    """Also for a name without limits."""
    monkeypatch.setattr(usage_reporter, "REPORT_INTERVAL_S", 3_600)
    teams.store.apply(c.quota_set(b"red/", 0))
    await asyncio.gather(put(teams.red), teams.red.get(b"blue/a"), return_exceptions=True)
    assert teams.red._metered.usage.take().refusals == 2


async def test_rate_limited_large_put_fails_at_once_and_leaves_the_delay_to_the_transport(teams, monkeypatch):
    """Held here, it would keep its body."""
    await limit(teams, writes=1)
    await go_into_debt(teams.red)
    monkeypatch.setattr(worker_credit.RateLimiter, "choose_refusal_delay_s", lambda _self: 3_600)
    with pytest.raises(RateLimited) as refused:
        await put(teams.red, bytes(1 << 20))
    assert refused.value.hold_s == 3_600


async def test_concurrent_range_reads_cannot_bypass_the_read_rate_limit(teams, monkeypatch):
    """Several at once would all pass before the first has shown its cost, and delay the other names."""
    await teams.red.propose(c.txn([], c.op_puts([b"red/%d" % number for number in range(500)], [b""] * 500)))
    clock, read = await limit(teams, reads=100), teams.store.range

    async def slowly(*span, **options):
        await asyncio.sleep(0)
        return await read(*span, **options)

    monkeypatch.setattr(teams.store, "range", slowly)
    monkeypatch.setattr(worker_credit, "OVER_S", 3_600)
    monkeypatch.setattr(worker_credit, "ALONE_S", 3_600)
    assert 1 < await passed(*(teams.red.range(b"red/", b"red0") for _ in range(8))) < 8
    clock.now += 3_600
    teams.red._metered.limiter._reject_until["scans"] = 0.0
    assert await passed(*(teams.red.range(b"red/", b"red0") for _ in range(8))) == 1


async def test_waiting_read_does_not_block_a_rate_limited_users_other_reads(teams, monkeypatch):
    """Among them may be that of a lock's waiter, whose turn has come."""
    await limit(teams, reads=100)
    monkeypatch.setattr(worker_credit, "ALONE_S", 0.001)
    read, is_waiting, is_reached = teams.store.range, asyncio.Event(), asyncio.Event()

    async def behind(*span, min_revision=None):
        if min_revision:
            is_waiting.set()
            await is_reached.wait()
        return await read(*span)

    monkeypatch.setattr(teams.store, "range", behind)
    await put(teams.red)
    teams.red._metered.limiter._serialize_scans_until = inf
    waiting = asyncio.ensure_future(teams.red.range(b"red/", b"red0", min_revision=1_000))
    await is_waiting.wait()
    assert await passed(*(teams.red.range(b"red/", b"red0") for _ in range(8))) == 8
    is_reached.set()
    assert (await waiting).rows


async def test_rate_limit_does_not_interrupt_a_multi_step_request(teams):
    """After a write, a refusal of its later steps would wrongly say that nothing was applied."""
    await limit(teams, writes=1, reads=1)
    await teams.red.get_many([b"red/a"] * 9)
    teams.red.begin_request()
    assert [await passed(step) for step in (put(teams.red), put(teams.red), teams.red.get(b"red/a"))] == [1, 1, 1]
    teams.red.begin_request()
    assert await passed(put(teams.red), teams.red.get(b"red/a")) == 0


async def test_status_is_exempt_from_the_read_rate_limit_only_for_monitors(teams):
    """Monitoring would take a refusal for a dead node."""
    await limit(teams, reads=1)
    await teams.red.get_many([b"red/a"] * 500)
    assert not await passed(teams.red.status())

    await teams.names.add("red", metrics=True)
    await teams.door.refresh_users()
    assert await passed(teams.red.get(b"red/a"), teams.red.status()) == 1


@pytest.mark.parametrize("key", [b"once", b"me;turn=1"])
async def test_rate_limited_retry_returns_the_original_result_or_outcome_unknown(teams, key):
    """The retry gets the original response, or `unknown` while that is pending, and writes nothing."""
    await limit(teams, writes=1)
    first = await put(teams.red, idempotency_key=key)
    await go_on_refusing(teams)
    assert await put(teams.red, idempotency_key=key) == first._replace(replayed=True)
    assert await passed(put(teams.red, idempotency_key=b"other")) == 0
    teams.store.waive = RateLimitExemptions(
        teams.store._machine, Clock(), lambda _command: None, lambda _command: True
    ).waive
    with pytest.raises(OutcomeUnknown, match="still under way"):
        await put(teams.red, idempotency_key=b"other")
    assert len(teams.store.commands) == 1


async def go_on_refusing(teams):
    """Leave the worker with a debt that outlasts any delay of the test."""
    teams.red._metered.limiter.charge(writes=1_000)


async def test_rate_limited_user_can_renew_and_release_locks(teams):
    """Deep in debt, a holder still renews, repeats its claim, gives up a write and releases; but cannot flood so."""
    claims = teams.red.claims(b"locks")
    for name, lease in (("red1", 1), ("red2", 2), ("red3", 3)):
        await claims.claim(name, HolderInfo(), ttl_ms=6_000, lease=lease)
    await teams.blue.propose(c.lease_grant(9, 6_000))
    clock = await limit(teams, writes=1)
    await go_into_debt(teams.red)

    def flood(command):
        return passed(*(teams.red.propose(command) for _ in range(20)))

    assert await flood(c.lease_keepalive([1, 77])) == BURST
    clock.now += 2
    assert await flood(c.lease_keepalive([1])) == 2
    given_up = (teams.red.propose(c.txn([], [], idempotency_key=b"%d" % number)) for number in range(20))
    assert await passed(*given_up) == BURST
    for command in (c.lease_keepalive([9]), c.lease_keepalive([77]), c.lease_revoke(9), c.delete(b"red/1")):
        assert await flood(command) == 0
    teams.red.begin_request()
    assert (await claims.claim("red1", HolderInfo(), ttl_ms=6_000, lease=1, wait_s=1)).lease == 1
    teams.red.begin_request()
    assert await claims.release("red1", 1)
    teams.red.begin_request()
    assert (await teams.red.propose(c.lease_revoke(3))).status == Status.OK


async def test_request_is_not_rate_limited_by_its_own_reads(teams):
    """Each retry would read as much again, so a revert or a claim could never pass."""
    await limit(teams, reads=1)
    red = teams.door.enter(teams.tokens["red"])
    red.begin_request()
    await red.get_many([b"red/a"] * 9)
    assert await passed(red.propose(c.txn([WIDE_COMPARE], [c.op_put(b"red/1", b"")]))) == 1


async def test_refused_watch_is_not_charged(teams):
    """Otherwise watchers that retry would use up the rate among them, and none would ever begin."""
    await limit(teams, reads=1)
    assert await passed(*(teams.red.open_watch() for _ in range(50))) == 1
    assert (await teams.store.draw("red", "reads", 1, 0))[1] <= 1


async def test_refused_transaction_is_charged_for_its_range_reads(teams, monkeypatch):
    """It has examined their rows, up to the most that a transaction may."""
    for module in (range_txn, metered_store):
        monkeypatch.setattr(module, "WIDE_EXAMINED_ROWS_MAX", 30)
    teams.store.apply(c.txn([], c.op_puts([b"red/%d" % number for number in range(50)], [b""] * 50)))
    await limit(teams, reads=20)
    refused = await teams.red.propose(c.txn([], [c.op_delete_range(**RANGE)]))
    assert (refused.status, await passed(teams.red.range(b"red/", b"red0"))) == (Status.TOO_LARGE, 0)
    assert (await teams.store.draw("red", "scans", 20, 0))[1] < 1


async def test_listing_many_quotas_is_charged_as_more_than_one_read(teams):
    """All quotas are examined, including those that the caller cannot see."""
    for number in range(50):
        teams.store.apply(c.quota_set(b"blue/%d" % number, 1))
    await limit(teams, reads=4)
    assert (await teams.red.quotas(), await passed(teams.red.quotas())) == ([], 0)


async def test_lock_release_is_exempt_from_rate_limits_only_if_its_compare_succeeds(teams):
    """Otherwise each key with a lease would add free commands of any size."""
    await teams.red.propose(c.put(b"red/lock", b"mine", lease=1, ttl_ms=6_000))
    await limit(teams, writes=1)
    await go_into_debt(teams.red)

    def release(operator, value):
        compare = c.compare(b"red/lock", Target.VALUE, operator, value)
        return passed(teams.red.propose(c.txn([compare], [c.op_delete(b"red/lock")])))

    assert await release(Operator.EQUAL, b"another's") == await release(Operator.NOT_EQUAL, bytes(9_000)) == 0
    assert await release(Operator.EQUAL, b"mine") == 1


async def test_lock_release_is_exempt_from_rate_limits_even_on_a_lagging_node(teams, monkeypatch):
    """etcd's clients send each request to another node."""
    await limit(teams, writes=1)
    await go_into_debt(teams.red)
    claim = teams.red._caller.head + c.put(b"locks/red1/1", b"", lease=1, ttl_ms=6_000)

    async def catch_up(_keys):
        teams.store.apply(claim)

    monkeypatch.setattr(teams.store, "get_many", catch_up)
    assert await teams.red.claims(b"locks").release("red1", 1)


async def test_reading_the_queue_of_a_lock_counts_against_the_read_rate_limit(teams):
    """Otherwise a client that polls a lock would have no limit."""
    claims = teams.red.claims(b"locks")
    await limit(teams, reads=1)
    await teams.red.get_many([b"red/a"] * 500)
    teams.red.begin_request()
    assert not await passed(claims.standing("red1"))


async def test_lock_retry_is_exempt_from_the_read_rate_limit(teams):
    """The caller would hold the lock without knowing it."""
    claims = teams.red.claims(b"locks")
    await claims.claim("red1", HolderInfo(), ttl_ms=6_000, lease=1)
    await limit(teams, reads=1)
    await teams.red.get_many([b"red/a"] * 500)
    teams.red.begin_request()
    assert await passed(claims.claim("red2", HolderInfo(), ttl_ms=6_000, lease=2)) == 0
    assert (await claims.claim("red1", HolderInfo(), ttl_ms=6_000, lease=1)).lease == 1


async def test_retried_lock_request_succeeds_even_if_the_quota_is_full(teams):
    """A waiter gets its turn, and a retry continues its claim, although their new details would not fit."""
    claims = teams.red.claims(b"locks")
    await claims.claim("red1", HolderInfo(), ttl_ms=6_000, lease=1)
    teams.store.apply(c.quota_set(b"locks/", 0, 0))
    again = await claims.claim("red1", HolderInfo(address="a longer one"), ttl_ms=6_000, lease=1)
    assert await claims.standing("red1") == [again]


async def test_long_polls_of_a_rate_limited_user_resume_in_separate_event_loop_iterations(teams):
    """Other callers are served in between."""
    await limit(teams, watches=100)
    after, turn, turns = (await put(teams.red)).revision, 0, []

    async def woken():
        async with aclosing(teams.red.watch(after, start=b"red/", end=b"red0", is_patient=False)) as pages:
            await anext(pages)
            turns.append(turn)

    watches = asyncio.gather(*(woken() for _ in range(10)))
    await put(teams.red)
    while not watches.done():
        turn += 1
        await asyncio.sleep(0)
    await watches
    assert len(set(turns)) == 10


@asynccontextmanager
async def flooding(store, monkeypatch):
    """Keep refusals of this store held, and make its turns endless. It needs a limit on writes."""
    await go_into_debt(store)
    for name, value in (("HOLD_S", 3_600), ("FLOODING_TURN_S", 3_600), ("TURN_WAIT_S_MAX", 3_600)):
        monkeypatch.setattr(worker_credit, name, value)
    refused = asyncio.gather(*(put(store) for _ in range(200)), return_exceptions=True)
    while not store._metered.limiter.is_flooding:  # noqa: ASYNC110 - nothing announces it
        await asyncio.sleep(0)
    yield
    refused.cancel()
    await asyncio.gather(refused, return_exceptions=True)


async def test_new_watch_of_a_user_far_over_the_rate_limit_opens_after_a_bounded_delay(teams, monkeypatch):
    """Other names do not wait, and a watch that gives up meanwhile does not count."""
    await limit(teams, watches=1, writes=1)
    async with flooding(teams.red, monkeypatch):
        waiting = asyncio.ensure_future(teams.red.open_watch())
        await teams.blue.open_watch()
        await teams.blue.propose(c.put(b"blue/a", b""))
        assert waiting.cancel()
        await asyncio.wait([waiting])
        monkeypatch.setattr(worker_credit, "TURN_WAIT_S_MAX", 0)
        await teams.red.open_watch()


async def test_user_far_over_the_rate_limit_can_still_open_watches_up_to_the_watch_limit(teams, monkeypatch):
    """Those that wait for their turn at one worker do not take each other's room."""
    other = Access(teams.store)
    await other.start()
    await limit(teams, watches=4, writes=1)
    await other.door(names=True).enter(teams.tokens["red"]).open_watch()
    async with flooding(teams.red, monkeypatch):
        monkeypatch.setattr(worker_credit, "FLOODING_TURN_S", 0)
        monkeypatch.setattr(worker_credit, "HOLD_S", 0)
        opened = await asyncio.gather(*(teams.red.open_watch() for _ in range(4)), return_exceptions=True)
    assert [getattr(each, "code", "") for each in opened] == [""] * 3 + ["too_many_watches"]
    await other.close()


async def test_watch_limit_counts_open_watches_of_all_workers(teams):
    """Of many at once, as many begin as the limit allows."""
    other = Access(teams.store)
    await other.start()
    clock = await limit(teams, watches=3)
    elsewhere = other.door(names=True).enter(teams.tokens["red"])
    await elsewhere.open_watch()
    opened = await asyncio.gather(*(teams.red.open_watch() for _ in range(9)), return_exceptions=True)
    assert [getattr(each, "code", "") for each in opened] == [""] * 2 + ["too_many_watches"] * 7
    watch = teams.red.watch(0, start=b"red/", end=b"red0")
    with pytest.raises(Overloaded, match="red is at its limit of 3 watches"):
        await anext(watch)
    opened[0]()
    await teams.red.open_watch()
    await other.close()
    clock.now += SILENT_S
    await teams.red.open_watch()


async def rows_of(store, count):
    """Return the callers and prefixes of `top`, once it has this many writes."""
    while True:
        top = await store.top()
        if round(sum(each["writes"] for each in top["callers"]) * top["window_s"]) == count:
            return {each["name"] or each["address"]: each for each in top["callers"]}, top["prefixes"]
        await asyncio.sleep(0.001)


async def test_top_report_lists_all_users_only_for_an_admin(teams):
    """Totals are exact, although prefixes are sampled. No status carries the figures to other names."""
    await limit(teams, leases=1)
    await teams.red.propose(c.lease_grant(1, 9_000))
    assert (await teams.red.propose(c.lease_grant(2, 9_000))).status == Status.TOO_MANY_LEASES
    nameless = teams.access.door().enter(address="192.0.2.1")
    await nameless.propose(c.txn([], c.op_puts([b"/a/b/c"] * 5, [b""] * 5)))
    await asyncio.gather(*(teams.blue.propose(c.put(b"blue/secret/a", b"")) for _ in range(100)))
    callers, prefixes = await rows_of(nameless, 107)
    assert {name: row["writes"] for name, row in callers.items()} == {"blue": 20, "192.0.2.1": 1, "red": 0.4}
    assert [each["prefix"] for each in prefixes] == ["blue/secret/", "/a/b/", ""]
    callers, prefixes = await rows_of(teams.red, 2)
    assert ([*callers], [each["prefix"] for each in prefixes]) == (["red"], [""])
    assert [callers["red"][field] for field in ("leases", "limits", "refusals")] == [1, {"leases": 1}, 0.2]
    assert "blue" not in repr(await (await teams.add("monitor", metrics=True)).statuses())


async def test_top_report_size_is_bounded_with_many_callers_and_prefixes(teams, monkeypatch):
    """Callers and prefixes that do not fit are summed, not lost."""
    monkeypatch.setattr(authorized_store, "ADDRESSES_MAX", 120)
    door = teams.access.door()
    stores = [door.enter(address=f"192.0.2.{number}") for number in range(200)]
    await asyncio.gather(*(store.propose(c.put(b"%d/a" % number, b"")) for number, store in enumerate(stores)))
    callers, prefixes = await rows_of(door.enter(), 200)
    assert (len(door.enter()._by_address), len(callers), callers[""]["writes"], len(prefixes)) == (120, 101, 20, 10)
    assert max(len(uses) for _told, uses in teams.store._ledger._reports) == 101


@pytest.mark.parametrize(
    "limits", [{}, {"writes": 0}, {"reads": 1.5}, {"leases": -1}, {"watches": True}, {"puts": 1}]
)
async def test_invalid_rate_limit_is_rejected(teams, limits):
    """Nothing is proposed."""
    with pytest.raises(InvalidRequest) as refused:
        await teams.names.limit("red", limits)
    assert (refused.value.code, teams.store.commands) == ("bad_limit", [])


async def test_third_party_store_works_without_a_usage_report_method(teams):
    """It may have just the methods of `Store`, as one that was written for 0.1.3."""
    own = SimpleNamespace(**{name: getattr(teams.store, name) for name in dir(Store) if name[0] != "_"})
    access = Access(own)
    assert (await put(access.door().enter())).revision
    await access._meter._report()
    await access.close()


@pytest.mark.parametrize(("rows", "gets"), [(2, 3), (10, 10), (50, 60)])
def test_top_report_counts_range_reads_under_the_prefix_that_was_read(rows, gets):
    """Or `top` would blame the wrong one when a caller repeats a pattern."""
    tally = UsageCounters("red", "", lambda *_: None)
    for _ in range(100):
        tally.count_gets(b"list/", rows)
        for _ in range(gets):
            tally.count_gets(b"get/a", 1)
    assert tally.take().prefixes == {"list/": [0, 0, 100 * rows], "get/": [0, 0, 100 * gets]}
