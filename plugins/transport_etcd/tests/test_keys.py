"""Ranges, puts, deletes and compaction answer as etcd's do."""

import random
from itertools import product

import pytest
from raftkv_transport_etcd.services.range_options import span_of

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_core.limits import LONG_KEY_BYTES_MAX
from raftkv_server.frontend import paging

ALL = {"key": b"\0", "range_end": b"\0"}
FIELDS = ("key", "version", "create_revision", "mod_revision", "value")
LONGEST = b"k" * LONG_KEY_BYTES_MAX


def keys(found):
    return [each.key for each in found]


def expected(kvs, asked):
    """A plain model of etcd's range, on all rows of the store."""
    kvs = [each for each in kvs if asked["key"] <= each.key < asked["range_end"]]
    count = len(kvs)
    for name in ("mod_revision", "create_revision"):
        least, most = asked.get(f"min_{name}", 0), asked.get(f"max_{name}", 1 << 60)
        kvs = [each for each in kvs if least <= getattr(each, name) <= most]
    kvs.sort(key=lambda each: getattr(each, FIELDS[asked["sort_target"]]), reverse=asked["sort_order"] == 2)
    if asked["count_only"]:
        return [], False, count
    chosen = kvs[: asked["limit"] or None]
    return [(each.key, b"" if asked["keys_only"] else each.value) for each in chosen], len(chosen) < len(kvs), count


def test_random_range_requests_match_a_reference_model(server, etcd, monkeypatch):
    """Random ranges match the model, across pages and inside a transaction."""
    monkeypatch.setattr(paging, "QUICK_ROWS", 2)
    monkeypatch.setattr(paging, "ROWS_MAX", 3)
    chance = random.Random(1)
    for _ in range(30):
        server.put(b"%c" % chance.choice(b"abcdefghijkl"), value=b"%d" % chance.randrange(9))
    everything = etcd("KV/Range", **ALL).kvs
    assert keys(everything) == sorted({change.key for change in server.store.all_changes(0)})
    filters = [
        {},
        {},
        {},
        {"min_mod_revision": 20},
        {"max_mod_revision": 20},
        {"min_create_revision": 5},
        {"max_create_revision": 5},
    ]
    for _ in range(150):
        asked = {
            "key": chance.choice([b"a", b"c"]),
            "range_end": chance.choice([b"b", b"k", b"z"]),
            "limit": chance.choice([0, 1, 2, 6, 99]),
            "sort_order": chance.randrange(3),
            "sort_target": chance.choice([0, 0, 0, 1, 2, 3, 4]),
            "keys_only": chance.random() < 0.3,
            "count_only": chance.random() < 0.1,
            **chance.choice(filters),
        }
        inside = etcd("KV/Txn", success=[{"request_range": asked}]).responses[0].response_range
        for found in (etcd("KV/Range", **asked), inside):
            said = [(each.key, each.value) for each in found.kvs], found.more, found.count
            assert said == expected(everything, asked), asked


def test_the_pages_of_a_range_are_of_one_revision(server, etcd, monkeypatch):
    """A write between two pages does not change the result."""
    monkeypatch.setattr(paging, "QUICK_ROWS", 1)
    server.put(b"a", b"b", b"c")
    go_past = paging.Pages._advance_past
    monkeypatch.setattr(
        paging.Pages, "_advance_past", lambda *both: server.store.apply(commands.delete(b"c")) and go_past(*both)
    )
    found = etcd("KV/Range", **ALL)
    assert (keys(found.kvs), found.header.revision, server.store.revision) == ([b"a", b"b", b"c"], 3, 4)


def test_large_values_are_read_in_small_pages(server, etcd, monkeypatch):
    """With memory storage, rows travel over the node's socket, whose frames are limited."""
    monkeypatch.setattr(paging, "PAGE_BYTES", 150)
    server.put(b"a", b"b", b"c", b"d", b"e", value=bytes(100))
    assert keys(etcd("KV/Range", **ALL).kvs) == [b"a", b"b", b"c", b"d", b"e"]
    assert [asked["start"] for what, asked in server.store.asked if what == "range"] == [b"", b"b\0", b"d\0"]


def test_bounds_of_any_length_select_the_right_keys():
    """No key is longer than 4,096 bytes, so a longer bound is replaced by one that the store takes."""
    stored = [b"k", LONGEST, LONGEST[:-1] + b"l", b"l", b"\xff" * LONG_KEY_BYTES_MAX]
    bounds = [*stored, *(key + tail for key in stored for tail in (b"\0", b"zz"))]
    for key, range_end in product(bounds, [*bounds, b"", b"\0"]):
        start, end = span_of(key, range_end)
        wanted = [
            each
            for each in stored
            if (key <= each and (range_end == b"\0" or each < range_end)) or (each == key and not range_end)
        ]
        assert [each for each in stored if start <= each and (end is None or each < end)] == wanted
        assert max(len(start), len(end or b"")) <= LONG_KEY_BYTES_MAX


@pytest.mark.parametrize(
    ("method", "fields"), [("KV/Range", {"key": b"a"}), ("KV/Range", {**ALL, "serializable": True}), ("KV/Txn", {})]
)
def test_an_empty_store_reports_revision_one(server, etcd, method, fields):
    """A watch from revision 1 gets the first write, but not the internal key that created that revision."""
    assert etcd(method, **fields).header.revision == 1
    assert etcd("KV/Range", **ALL).count == 0
    watch = etcd.responses("Watch/Watch", create_request={**ALL, "start_revision": 1})
    next(watch)
    server.put(b"a")
    assert [(event.kv.key, event.kv.mod_revision) for event in next(watch).events] == [(b"a", 2)]


def test_first_transaction_on_an_empty_store_writes_revision_two(etcd):
    """Go's lock waits for keys up to the revision before its own, and 0 would mean all of them, its own included."""
    assert etcd("KV/Txn", success=[{"request_put": {"key": b"a"}}]).header.revision == 2


def test_compact_performs_a_linearizable_read_before_it_responds(server, etcd):
    """A linearizable read follows it, so a watch that begins afterwards cannot get the old history."""
    server.put(b"a", b"a")
    etcd("KV/Compact", revision=2)
    assert [(name, options.get("level")) for name, options in server.store.asked[-2:]] == [
        ("propose", None),
        ("get_many", "linearizable"),
    ]


def test_repeated_compaction_returns_the_compacted_error_even_on_a_lagging_member(server, etcd, monkeypatch):
    """A member that learns of an acknowledged compaction only when it contacts the leader responds "compacted"."""
    server.put(b"a", b"a")
    store, enter = server.store, server.store._enter

    async def catch_up(call, **options):
        if call == "propose" or options.get("level") == "linearizable":
            store.compact(2)
            store.facts["compacted_revision"] = 2
        await enter(call, **options)

    monkeypatch.setattr(store, "_enter", catch_up)
    with pytest.raises(Failed, match="required revision has been compacted"):
        etcd("KV/Compact", revision=2)


def test_concurrent_reads_of_an_empty_store_all_report_revision_one(server, etcd):
    """Only one of the concurrent reads creates the first revision."""
    streams = [etcd.stream("KV/Range") for _ in range(5)]
    server.call(lambda: [stream.send(key=b"a", end=True) for stream in streams])
    assert [next(stream).header.revision for stream in streams] == [1] * 5


def test_a_serializable_read_sees_this_clients_write(server, etcd):
    """The read needs no quorum, but waits for the revision that the client has seen."""
    revision = etcd("KV/Put", key=b"a").header.revision
    etcd("KV/Range", key=b"a", serializable=True)
    _name, options = server.store.asked[-1]
    assert (options["level"], options["min_revision"]) == ("stale", revision)


def test_put_with_ignore_value_or_ignore_lease_keeps_the_existing_value_or_lease(etcd):
    """`ignore_value` and `ignore_lease` keep that part, and `prev_kv` returns the previous record."""
    lease = etcd("Lease/LeaseGrant", TTL=60).ID
    etcd("KV/Put", key=b"a", value=b"1")
    assert etcd("KV/Put", key=b"a", lease=lease, ignore_value=True, prev_kv=True).prev_kv.value == b"1"
    previous = etcd("KV/Put", key=b"a", value=b"2", ignore_lease=True, prev_kv=True).prev_kv
    assert (previous.value, previous.lease) == (b"1", lease)
    previous = etcd("KV/Put", key=b"a", prev_kv=True).prev_kv
    assert (previous.value, previous.lease, previous.version) == (b"2", lease, 3)


def test_prefix_delete_of_many_keys_uses_one_revision(server, etcd):
    """A range that ends before it starts deletes nothing."""
    many = [b"p/%04d" % number for number in range(1_500)]
    for part in (many[:750], many[750:]):
        server.apply(commands.txn([], commands.op_puts(part, part)))
    server.put(b"q")
    assert etcd("KV/DeleteRange", key=b"q", range_end=b"p").deleted == 0
    done = etcd("KV/DeleteRange", key=b"p/", range_end=b"p0", prev_kv=True)
    assert (done.deleted, keys(done.prev_kvs), done.header.revision) == (1_500, many, 4)
    assert keys(etcd("KV/DeleteRange", key=b"q", prev_kv=True).prev_kvs) == [b"q"]


COMPACTED = 11, "etcdserver: mvcc: required revision has been compacted"
FUTURE = 11, "etcdserver: mvcc: required revision is a future revision"
NO_KEY = 3, "etcdserver: key is not provided"
NO_LEASE = 5, "etcdserver: requested lease not found"
TOO_LARGE = 3, "etcdserver: request is too large"


def test_errors_have_etcds_status_and_text(server, etcd):
    """Clients compare the status and the text, so both match etcd's. A refused request changes nothing."""
    server.put(b"a", b"a", b"a")
    assert etcd("KV/Compact", revision=2).header.revision == 3
    server.store.facts["compacted_revision"] = 2
    for method, fields, said in [
        ("KV/Range", {}, NO_KEY),
        ("KV/Put", {}, NO_KEY),
        ("KV/DeleteRange", {}, NO_KEY),
        ("KV/DeleteRange", {"range_end": b"z"}, NO_KEY),
        ("KV/Range", {"key": b"a", "revision": 1}, COMPACTED),
        ("KV/Range", {"key": b"b", "range_end": b"a", "revision": 1}, COMPACTED),
        ("KV/Range", {**ALL, "revision": 9}, FUTURE),
        ("KV/Range", {"key": b"a", "sort_target": 9}, (3, "etcdserver: invalid sort option")),
        ("KV/Compact", {"revision": 2}, COMPACTED),
        ("KV/Compact", {"revision": -1}, COMPACTED),
        ("KV/Compact", {"revision": 9}, FUTURE),
        ("KV/Put", {"key": b"a", "lease": 7}, NO_LEASE),
        ("KV/Put", {"key": b"a", "lease": -7}, NO_LEASE),
        ("KV/Put", {"key": b"b", "ignore_value": True}, (3, "etcdserver: key not found")),
        ("KV/Put", {"key": b"a", "value": b"1", "ignore_value": True}, (3, "etcdserver: value is provided")),
        ("KV/Put", {"key": b"a", "lease": 1, "ignore_lease": True}, (3, "etcdserver: lease is provided")),
        ("KV/Put", {"key": b"a", "value": bytes(2 << 20)}, TOO_LARGE),
        ("KV/Put", {"key": b"a", "value": bytes(4 << 20)}, TOO_LARGE),
    ]:
        with pytest.raises(Failed) as failed:
            etcd(method, **fields)
        assert (failed.value.said, failed.value.outcome) == (said, "not_applied"), (method, [*fields])
    assert server.store.revision == 3


def test_key_length_error_states_raftkvs_limit(etcd):
    """A key that is too long gets an error with our limit, because etcd has no such error."""
    with pytest.raises(Failed, match=r"3: raftkv: .*4097 bytes.* 4096"):
        etcd("KV/Put", key=LONGEST + b"k")


@pytest.mark.parametrize("letter", [b"k", b"\xff"])
def test_oversized_key_is_treated_as_not_found(server, etcd, letter):
    """Reads, compares and deletes find nothing, as in etcd, and leave the keys that begin alike."""
    server.put(letter, letter * 480, b"l")
    key = letter * 5_000
    assert (etcd("KV/Range", key=key).count, etcd("KV/DeleteRange", key=key).deleted) == (0, 0)
    assert not etcd(
        "KV/Txn", compare=[{"key": key, "target": "VALUE", "result": "NOT_EQUAL", "value": b"x"}]
    ).succeeded
    for compare in [], [{"key": key, "target": "MOD", "mod_revision": 0}]:
        answer = etcd("KV/Txn", compare=compare, success=[{"request_range": {"key": key}}])
        assert (answer.succeeded, answer.responses[0].response_range.count, answer.header.revision) == (True, 0, 3)
