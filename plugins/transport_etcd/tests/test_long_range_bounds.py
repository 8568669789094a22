"""A write with long bounds needs no long keys, and never touches the wrong ones once the store has them."""

from itertools import product

import pytest

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_core.commands.decode import decode_command
from raftkv_server.auth import Administration
from raftkv_server.fsm.size_limits import required_sizes

STEM, LAST = b"k" * 480, b"\xff" * 480
SHORT = [b"a", STEM, b"l", LAST]
LONG = [STEM + b"a", STEM + b"m", STEM + b"z", LAST + b"m"]
BOUNDS = [b"b", STEM + b"\0", STEM + b"m", STEM + b"n" * 5_000, LAST + b"m"]
SPANS = [*product(BOUNDS, [b"", b"\0", *BOUNDS])]


@pytest.fixture
def needs(server, monkeypatch):
    """The sizes that each proposed command needs."""
    found, apply = [], server.store.apply

    def noting(command, *arguments, **options):
        found.append(required_sizes(decode_command(command)))
        return apply(command, *arguments, **options)

    monkeypatch.setattr(server.store, "apply", noting)
    return found


def within(stored, key, end):
    return [each for each in sorted(stored) if (key <= each and (end == b"\0" or each < end) if end else each == key)]


@pytest.mark.parametrize("stored", [SHORT, SHORT + LONG], ids=["short keys", "long keys"])
def test_long_range_bounds_select_exactly_their_keys(server, etcd, needs, stored):
    server.put(*stored)
    for key, end in SPANS:
        span, wanted = {"key": key, "range_end": end}, within(stored, key, end)
        deleted = etcd("KV/DeleteRange", **span, prev_kv=True)
        assert [each.key for each in deleted.prev_kvs] == wanted
        assert (deleted.header.revision, deleted.header.member_id > 0) == (server.store.revision, True)
        server.put(*wanted)

        inner = {"success": [{"request_range": span}, {"request_delete_range": span}]}
        answer = etcd(
            "KV/Txn",
            compare=[{**span, "target": "VERSION", "result": "GREATER", "version": 0}],
            success=[{"request_txn": inner}],
        )
        assert answer.succeeded == bool(wanted)
        if wanted:
            read, removed = answer.responses[0].response_txn.responses
            assert [each.key for each in read.response_range.kvs] == wanted
            assert removed.response_delete_range.deleted == len(wanted)
        server.put(*wanted)
    assert needs
    assert any(needs) == (stored != SHORT)


def test_transaction_finds_a_long_key_that_it_just_put_or_that_was_since_deleted(server, etcd):
    server.put(b"a")
    key = STEM + b"m"
    read = {"request_range": {"key": key}}
    answer = etcd("KV/Txn", success=[{"request_put": {"key": key}}, read])
    assert answer.responses[1].response_range.count == 1
    server.apply(commands.delete(key))
    earlier = {"request_range": {"key": key, "revision": answer.header.revision}}
    assert etcd("KV/Txn", success=[earlier, {"request_put": {"key": b"a"}}]).responses[0].response_range.count == 1


@pytest.mark.parametrize(
    ("rule", "key", "end"), [("*", STEM + b"m", b""), ("", STEM, STEM + b"\0")], ids=["prefix", "key"]
)
def test_permission_on_a_maximum_length_key_or_prefix_is_enforced(serve, rule, key, end):
    server = serve(access="names")
    names, run = Administration(server.store), server.host.loop.run
    run(names.add("boss", admin=True))
    etcd = server.grpc(token=run(names.add("owner", write=[STEM.decode() + rule]))["token"])
    server.put(STEM, STEM + b"m")
    assert etcd("KV/DeleteRange", key=key, range_end=end).deleted == 1
    with pytest.raises(Failed, match="permission denied"):
        etcd("KV/DeleteRange", key=b"j" + key)
