"""Many watches on a stream each get every change once and in order, whatever the others and their client do."""

import asyncio
import gc
import random
from collections import defaultdict
from itertools import islice

import pytest
from raftkv_transport_etcd.services import events, idle_watch_progress

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_core.commands.row_encoding import change_key
from raftkv_core.errors import Unavailable
from raftkv_core.values import LeaderState
from raftkv_server._util.watch_guards import Guard
from raftkv_server.auth import Administration
from raftkv_server.reads import pacing
from raftkv_testing.waiting import wait_for

ALL = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture
def stream(server, etcd):
    server.put(b"first")
    return etcd.stream("Watch/Watch")


def create(stream, **fields):
    created = next(stream.send(create_request=fields))
    assert (created.created, len(created.events)) == (True, 0)
    return created


def gather(stream, count):
    """Return the next `count` events by watch id."""
    found = defaultdict(list)
    while sum(map(len, found.values())) < count:
        response = next(stream)
        found[response.watch_id] += response.events
    return found


def revisions(found):
    return [event.kv.mod_revision for event in found]


def test_filters_and_prev_kv_apply_per_watch(server, stream):
    """Filters and previous values differ between watches of the same key."""
    options = [{}, {"prev_kv": True}, {"filters": ["NOPUT"]}, {"filters": ["NODELETE"]}]
    assert [create(stream, key=b"a", **each).watch_id for each in options] == [0, 1, 2, 3]
    server.put(b"a", b"aa", b"a")
    server.apply(commands.delete(b"a"))
    found = gather(stream, 9)
    assert [revisions(found[number]) for number in range(4)] == [[2, 4, 5], [2, 4, 5], [5], [2, 4]]
    assert [event.prev_kv.version for event in found[0] + found[1]] == [0, 0, 0, 0, 1, 2]
    assert (found[2][0].type, found[2][0].kv.key) == (1, b"a")


def test_put_then_delete_in_one_txn_reports_prev_kv_from_before_the_txn(server, stream):
    """etcd reads `prev_kv` at the revision before."""
    server.put(b"a", value=b"old")
    create(stream, **ALL, prev_kv=True, filters=["NOPUT"])
    puts = [commands.op_put(key, b"new") for key in (b"a", b"b")]
    server.apply(commands.txn([], [*puts, commands.op_delete(b"a"), commands.op_delete(b"b")]))
    assert [(event.HasField("prev_kv"), event.prev_kv.value) for event in gather(stream, 2)[0]] == [
        (True, b"old"),
        (False, b""),
    ]


def test_watch_from_any_revision_misses_and_repeats_no_event(server, etcd, stream):
    """In the past, now or in the future, while others write."""
    chance, starts = random.Random(1), []
    for _ in range(30):
        starts.append(chance.randrange(2, 90))
        stream.send(create_request={"key": b"a", "start_revision": starts[-1]})
        for _ in range(3):
            etcd.stream("KV/Put").send(key=b"a", end=True)
    wanted = [[*range(start, 92)] for start in starts]
    found = gather(stream, sum(map(len, wanted)))
    assert [revisions(found[number]) for number in range(30)] == wanted


def test_watch_from_a_future_revision_blocks_no_other_request(serve):
    """Neither the other watches of its range, nor reads that wait for the newest revision that was told."""
    server = serve(progress_s=0.01)
    server.put(b"first")
    etcd = server.grpc()
    stream = etcd.stream("Watch/Watch")
    create(stream, key=b"a", start_revision=10**12, progress_notify=True)
    create(stream, key=b"a", progress_notify=True)
    assert {(each.watch_id, each.header.revision) for each in islice(stream, 3)} == {(1, 1)}
    etcd("KV/Range", key=b"a", serializable=True)
    assert [options["min_revision"] for name, options in server.store.asked if name == "get"][-1] == 1


def test_event_is_read_and_encoded_once_for_all_watchers(server, stream, monkeypatch):
    """However many watches there are."""
    for number in range(20):
        create(stream, **(ALL if number % 2 else {"key": b"a"}))
    server.put(b"a")
    gather(stream, 20)
    assert next(stream.send(progress_request={})).watch_id == -1
    encode, encoded = events._fill_key_value, []
    monkeypatch.setattr(events, "_fill_key_value", lambda *row: encoded.append(row) or encode(*row))
    server.call(server.store.reset)
    server.put(b"a")
    gather(stream, 20)
    assert len(encoded) == 1
    assert len(server.store.asked) <= 6  # this store's watch reads again until it finds nothing


def test_watch_ids_are_assigned_and_validated_as_in_etcd(server, stream):
    """A refused or cancelled watch leaves the stream and the others as they are."""
    assert [create(stream, key=b"a", watch_id=wish).watch_id for wish in (1, 0, 0)] == [1, 0, 2]
    for fields, reason in [({"watch_id": 1}, "duplicate watch ID"), ({"range_end": b"a"}, "range is empty")]:
        refused = create(stream, key=b"b", **fields)
        assert (refused.watch_id, refused.canceled) == (-1, True)
        assert reason in refused.cancel_reason
    for watch_id in (7, 0, 1):
        stream.send(cancel_request={"watch_id": watch_id})
    assert [(each.watch_id, each.canceled) for each in (next(stream), next(stream))] == [(0, True), (1, True)]
    stream.client.send(stream.id, b"", end=True)
    server.put(b"a", b"a")
    assert [*gather(stream, 2)] == [2]


def test_the_number_of_watches_is_limited(serve):
    """A place is free again when a watch ends."""
    stream = serve(watches_max=1).grpc().stream("Watch/Watch")
    create(stream, key=b"a")
    assert "watches_max" in create(stream, key=b"a").cancel_reason
    next(stream.send(cancel_request={"watch_id": 0}))
    assert not create(stream, key=b"a").canceled


def test_closed_watch_leaves_no_reference_cycles(serve):
    """Thousands of them would stall the worker for a second, once the garbage collector comes to them."""

    def left():
        return {id(each) for each in gc.get_objects() if type(each) is Guard}

    server = serve(access="names")
    token = server.host.loop.run(Administration(server.store).add("red", write=["red/*"]))["token"]
    stream = server.grpc(token=token).stream("Watch/Watch")
    gc.collect()
    before = left()
    gc.disable()
    try:
        watch_id = create(stream, key=b"red/a").watch_id
        wait_for(lambda: left() - before, "the watch's wait")
        assert next(stream.send(cancel_request={"watch_id": watch_id})).canceled
        wait_for(lambda: not left() - before, "the end of the watch")
    finally:
        gc.enable()


def test_the_longest_key_can_be_watched(server, stream):
    """The end of its range would be longer than a key."""
    server.put(b"k" * 4_096, b"k" * 4_095 + b"l", b"k" * 4_096)
    create(stream, key=b"k" * 4_096, start_revision=1)
    assert revisions(gather(stream, 2)[0]) == [2, 4]


def test_a_watch_may_begin_at_the_compacted_revision_but_not_before(server, stream):
    """Patroni begins at the revision that it listed. The refusal says where to go on."""
    server.put(b"a", b"a", b"a")
    server.apply(commands.compact(3))
    create(stream, key=b"a", start_revision=2)
    ended = next(stream)
    assert (ended.canceled, ended.compact_revision) == (True, 3)
    create(stream, key=b"a", start_revision=3)
    assert revisions(gather(stream, 2)[1]) == [3, 4]


def test_watch_from_the_compacted_revision_delivers_delete_events_or_is_cancelled(server, stream):
    """A node that lacks them names the first revision that it can serve."""
    server.put(b"a")
    server.apply(commands.delete(b"a"))
    server.apply(commands.compact(3))
    create(stream, key=b"a", start_revision=3)
    assert [(event.type, event.kv.mod_revision) for event in gather(stream, 1)[0]] == [(1, 3)]

    def lose_stub():
        with server.store._storage.write() as txn:
            txn.delete("changes", change_key(3, 0))
            txn.commit()

    server.call(lose_stub)
    create(stream, key=b"a", start_revision=3)
    ended = next(stream)
    assert (ended.watch_id, ended.canceled, ended.compact_revision) == (1, True, 4)


def test_compaction_below_the_start_revision_does_not_cancel_a_watch(server, stream):
    """A client has resumed on a node that lags, which then catches up."""
    create(stream, key=b"a", start_revision=5)
    store = server.store
    server.call(lambda: ([store.put(b"a", b"") for _ in range(5)], store.compact(4)))
    response = next(stream)
    assert (response.canceled, revisions(response.events)) == (False, [5, 6])


def test_progress_response_matches_the_events_delivered_so_far_during_concurrent_writes(server, etcd, stream):
    """Each answer lies between the events before it and those after it, for two busy watches beside a quiet one."""
    for key in b"a", b"b", b"quiet":
        create(stream, key=key)
    seen = []
    for _ in range(20):
        for key in b"a", b"b":
            etcd.stream("KV/Put").send(key=key, end=True)
        stream.send(progress_request={})
        while (response := next(stream)).watch_id != -1:
            seen += revisions(response.events)
        assert sorted(seen) == [*range(2, response.header.revision + 1)]


def test_events_of_a_large_revision_are_encoded_once_without_blocking_the_event_loop(server, stream, monkeypatch):
    """Other clients of the worker get their turn meanwhile."""
    for _ in range(3):
        create(stream, **ALL)
    assert next(stream.send(progress_request={})).watch_id == -1
    encode, in_turn, most = events._fill_key_value, [], []

    def counted(*row):
        if not in_turn:
            asyncio.get_running_loop().call_soon(lambda: most.append(len(in_turn)) or in_turn.clear())
        in_turn.append(row)
        return encode(*row)

    monkeypatch.setattr(events, "_fill_key_value", counted)
    monkeypatch.setattr(pacing, "STEP_COST", 100 * events.EVENT_COST)
    keys = [b"%d" % number for number in range(1_000)]
    server.apply(commands.txn([], commands.op_puts(keys, keys)))
    gather(stream, 3_000)
    assert server.call(lambda: sum(most) + len(in_turn)) == 1_000
    assert max(most) <= 100


def test_concurrent_write_loses_no_event_during_encoding(server, stream, monkeypatch):
    """A wide revision arrives during a progress request, and the next page during a pause of its encoding."""
    create(stream, **ALL)
    store, encode, keys = server.store, events._fill_key_value, [b"%d" % number for number in range(50)]

    async def progress():
        return store.apply(commands.txn([], commands.op_puts(keys, keys))).revision

    def encode_and_write(message, key, record):
        if key == keys[0]:
            store.put(b"next", b"")
        return encode(message, key, record)

    monkeypatch.setattr(store, "progress", progress)
    monkeypatch.setattr(events, "_fill_key_value", encode_and_write)
    monkeypatch.setattr(pacing, "STEP_COST", events.EVENT_COST)
    stream.send(progress_request={})
    seen = []
    while 3 not in seen:
        seen += revisions(next(stream).events)
    assert seen == [2] * 50 + [3]


def test_progress_response_is_sent_after_all_events_up_to_its_revision(server, stream):
    """Clients resume all watches of the stream from it."""
    server.put(*[b"a"] * 250, b"other")
    server.call(lambda: stream.send(create_request={"key": b"a", "start_revision": 1}).send(progress_request={}))
    seen = []
    while (response := next(stream)).watch_id != -1:
        seen += revisions(response.events)
    assert (seen, response.header.revision) == ([*range(2, 252)], 252)


def test_progress_notifications_are_sent_only_on_request(serve):
    """It learns of revisions that did not concern it."""
    server = serve(progress_s=0.02)
    server.put(b"first")
    stream = server.grpc().stream("Watch/Watch")
    create(stream, key=b"a")
    create(stream, key=b"a", progress_notify=True)
    server.put(b"other")
    for response in stream:
        assert (response.watch_id, len(response.events)) == (1, 0)
        if response.header.revision == 2:
            break


@pytest.mark.parametrize("fragment", [False, True])
def test_revision_is_split_only_if_the_client_allows_fragments(server, stream, monkeypatch, fragment):
    """Between revisions, a long run of events is split for every client."""
    monkeypatch.setattr(events, "BATCH_BYTES", 250)
    for _ in range(2):
        server.apply(commands.txn([], commands.op_puts([b"a", b"b", b"c"], [bytes(200)] * 3)))
    create(stream, **ALL, start_revision=2, fragment=fragment)
    wanted = [(1, True), (1, True), (1, False)] * 2 if fragment else [(3, False)] * 2
    assert [(len(each.events), each.fragment) for each in islice(stream, len(wanted))] == wanted


def test_slow_watcher_misses_no_events_and_uses_bounded_memory(server, stream):
    """Its watches leave their group, which goes on for another client, and later read the history."""
    other = server.grpc().stream("Watch/Watch")
    for each in (*[stream] * 8, other):
        create(each, key=b"a")
    for _ in range(8):
        server.put(b"a", value=bytes(200_000))
        gather(other, 1)
    assert 1 << 20 < server.worker.unread.held_bytes < 3 << 20
    assert [revisions(found) for found in gather(stream, 64).values()] == [[*range(2, 10)]] * 8


def test_leader_loss_closes_only_require_leader_streams(serve):
    """Go's client gives a watch up after this text."""
    server = serve()
    etcd = server.grpc()
    needing, patient = etcd.stream("Watch/Watch", ("hasleader", "true")), etcd.stream("Watch/Watch")
    for each in (needing, patient):
        create(each, key=b"a")
    server.call(lambda: server.store.set_leader_state(LeaderState.CUT_OFF))
    with pytest.raises(Failed, match="14: etcdserver: no leader"):
        next(needing)
    server.put(b"a")
    gather(patient, 1)
    server.store.error = Unavailable("no quorum")
    server.put(b"a")
    with pytest.raises(Failed, match="14: raftkv: no quorum"):
        next(patient)
    wait_for(lambda: server.in_use() == {"connections": 1}, "the end of the watches")


def test_a_watch_from_a_negative_revision_is_cancelled(etcd):
    """As in etcd 3.6, such a revision counts as compacted, and the stream goes on."""
    stream = etcd.responses("Watch/Watch", create_request={"key": b"a", "start_revision": -1})
    refused = next(stream)
    assert (refused.canceled, refused.cancel_reason) == (
        True,
        "etcdserver: mvcc: required revision has been compacted",
    )
    assert not next(stream.send(create_request={"key": b"a"})).canceled


@pytest.fixture
def await_polls(monkeypatch):
    """`await_polls(count)` lets that many polls for idle watches run. There are no others."""
    due, poll = [], idle_watch_progress.IdleWatches._poll

    async def counted(self):
        if due:
            await poll(self)
            due.pop()

    def wait(count=1):
        due.extend(range(count))
        wait_for(lambda: not due, "polls")

    monkeypatch.setattr(idle_watch_progress, "POLL_INTERVAL_S", 0.002)
    monkeypatch.setattr(idle_watch_progress.IdleWatches, "_poll", counted)
    return wait


@pytest.mark.parametrize("limit", [{"history_revisions": 20}, {"history_bytes": 200_000}], ids=str)
def test_idle_watch_gets_a_progress_notification_before_its_revision_is_compacted(server, stream, await_polls, limit):
    """It gets one notification for each half. A watch with recent events, or from a future revision, gets none."""
    value = bytes(10_000)
    server.apply(commands.settings(limit))
    server.put(b"busy", value=value)
    create(stream, key=b"idle")
    create(stream, key=b"busy")
    create(stream, key=b"idle", start_revision=1_000)
    responses = []
    for _ in range(25):
        server.put(b"busy", value=value)
        while not (response := next(stream)).events:
            responses.append(response)
        await_polls()
    assert [(each.watch_id, each.header.revision) for each in responses] == [(0, 12), (0, 22)]


def test_progress_notification_is_sent_after_all_events_up_to_its_revision(server, stream, await_polls):
    """A client that resumes from any notification has all earlier events."""
    server.apply(commands.settings({"history_revisions": 8}))
    create(stream, key=b"rare")
    for first in range(2, 62, 6):
        server.put(b"rare", *[b"other"] * 5)
        await_polls()
        assert revisions(next(stream).events) == [first]
        await_polls()
        notification = next(stream)
        assert (notification.header.revision, len(notification.events)) == (first + 5, 0)


@pytest.mark.parametrize("is_left_to_clients", [False, True])
def test_compaction_triggers_a_progress_notification_unless_history_is_unlimited(
    server, stream, await_polls, is_left_to_clients
):
    """The watch is notified unless the history limits are lifted."""
    if is_left_to_clients:
        server.apply(commands.settings({"history_revisions": 1 << 62, "history_bytes": 1 << 62}))
    create(stream, key=b"idle")
    server.put(b"a", b"b", b"c")
    await_polls()
    server.apply(commands.compact(4))
    await_polls(idle_watch_progress.COMPACTED_POLLS + 2)
    server.put(b"idle")
    assert next(stream).header.revision == (5 if is_left_to_clients else 4)
