"""Transactions are one command each, and answer as etcd's do."""

import pytest
from raftkv_transport_etcd.generated.etcd_pb2 import Compare

from plugins.transport_etcd.tests.clients import Failed


def put(key, **more):
    return {"request_put": {"key": key, **more}}


def get(key, **more):
    return {"request_range": {"key": key, **more}}


def delete(key, **more):
    return {"request_delete_range": {"key": key, **more}}


def nested(**parts):
    return {"request_txn": parts}


def test_compares_follow_etcds_rules(server, etcd):
    """Compares give etcd's result for keys, missing keys, ranges, empty ranges and negative numbers."""
    server.put(b"a", b"b", b"b")
    for compare, holds in [
        ({"key": b"a", "target": "VALUE", "value": b"v"}, True),
        ({"key": b"a", "target": "VALUE", "result": "NOT_EQUAL", "value": b"w"}, True),
        ({"key": b"x", "target": "VALUE", "result": "NOT_EQUAL", "value": b"w"}, False),
        ({"key": b"x", "target": "CREATE"}, True),
        ({"key": b"b", "target": "CREATE", "create_revision": 2}, True),
        ({"key": b"b", "target": "MOD", "result": "LESS", "mod_revision": 3}, False),
        ({"key": b"b", "target": "LEASE"}, True),
        ({"key": b"a", "range_end": b"c", "version": 1}, False),
        ({"key": b"a", "range_end": b"\0", "result": "GREATER"}, True),
        ({"key": b"x", "range_end": b"y", "target": "VALUE", "result": "NOT_EQUAL"}, False),
        ({"key": b"b", "range_end": b"a"}, True),
        *(({"key": b"x", "result": result, "version": -1}, result in (1, 3)) for result in range(4)),
    ]:
        assert etcd("KV/Txn", compare=[Compare(**compare)]).succeeded == holds, compare


def test_nested_transaction_is_applied_as_one_command_in_one_revision(server, etcd):
    """Compares see the state before the transaction, and reads see its earlier operations."""
    server.put(b"a")
    inner = nested(compare=[Compare(key=b"b", version=1)], success=[put(b"no")], failure=[put(b"c"), get(b"b")])
    done = etcd("KV/Txn", success=[put(b"b", value=b"new"), inner, delete(b"a", prev_kv=True)])
    said = done.responses[1].response_txn
    assert (said.succeeded, said.HasField("header")) == (False, True)
    assert said.responses[1].response_range.kvs[0].value == b"new"
    assert done.responses[2].response_delete_range.prev_kvs[0].value == b"v"
    assert [change.key for change in server.store.all_changes(1)] == [b"b", b"c", b"a"]
    assert (len(server.store.commands), server.store.revision) == (1, 2)


def test_transaction_operations_before_the_first_write_report_the_previous_revision(server, etcd):
    """Operations before the first change report the old revision. python-etcd3's locks use their put's revision."""
    server.put(b"a")
    done = etcd("KV/Txn", success=[get(b"a"), delete(b"x"), put(b"a", prev_kv=True), get(b"a"), delete(b"y")])
    assert [getattr(each, each.WhichOneof("response")).header.revision for each in done.responses] == [1, 1, 2, 2, 2]
    assert done.responses[2].response_put.prev_kv.mod_revision == 1
    assert etcd("KV/Txn", success=[get(b"a")]).responses[0].response_range.header.revision == 2


@pytest.mark.parametrize("more", [{}, {"range_end": b"z"}])
def test_range_in_a_transaction_reads_at_its_requested_revision(server, etcd, more):
    """A revision that cannot be read refuses the whole transaction."""
    server.put(b"a", value=b"old")
    server.put(b"a", value=b"new")
    assert etcd("KV/Txn", success=[get(b"a", revision=1, **more)]).responses[0].response_range.kvs[0].value == b"old"
    with pytest.raises(Failed, match="future revision"):
        etcd("KV/Txn", success=[put(b"b"), get(b"a", revision=9, **more)])
    assert server.store.revision == 2


def test_invalid_transaction_is_not_proposed(server, etcd):
    """An invalid operation is refused even in a branch that would not run."""
    many = [get(b"a")] * 64
    for parts, said in [
        ({"failure": [put(b"a"), put(b"a")]}, "duplicate key"),
        ({"success": [put(b"b"), delete(b"a", range_end=b"c")]}, "duplicate key"),
        ({"success": [put(b"a"), nested(failure=[put(b"a")])]}, "duplicate key"),
        ({"success": [nested(success=[delete(b"a")]), put(b"a")]}, "duplicate key"),
        ({"success": [get(b"a")] * 129}, "too many operations"),
        ({"success": [*many, nested(success=many)]}, "too many operations"),
        ({"success": [nested(success=many, failure=many)] * 64}, "too many operations"),
        ({"compare": [Compare()]}, "key is not provided"),
        ({"compare": [Compare(key=b"a", target=9)]}, "unknown target"),
        ({"failure": [get(b"")]}, "key is not provided"),
        ({"success": [{}]}, "key not found"),
    ]:
        with pytest.raises(Failed, match=f"3: .*{said}"):
            etcd("KV/Txn", **parts)
    assert not server.store.commands
    assert etcd(
        "KV/Txn", success=[nested(success=[put(b"a")], failure=[put(b"a")]), delete(b"b"), delete(b"b")]
    ).succeeded


def test_read_only_transaction_is_not_proposed(server, etcd):
    """This holds whatever the transaction compares and however it is nested."""
    server.put(b"a", b"b")
    every = Compare(key=b"a", range_end=b"z", target="VERSION", result="GREATER", version=0)
    answer = etcd("KV/Txn", compare=[every], success=[nested(success=[get(b"a", range_end=b"z")])])
    assert answer.responses[0].response_txn.responses[0].response_range.count == 2
    assert (answer.header.revision, server.store.commands) == (2, [])


def test_transaction_may_read_and_delete_up_to_48_mib(server, etcd):
    """It may compare, read and delete more than 16 MiB, in one revision; beyond 48 MiB it is refused."""
    keys = [b"%02d" % number for number in range(51)]
    server.put(*keys, value=bytes(1_000_000))
    with pytest.raises(Failed, match="more than 50331648 bytes"):
        etcd("KV/Txn", success=[*map(delete, keys)])
    compares = [Compare(key=key, version=1) for key in keys[:20]]
    counted = etcd("KV/Txn", compare=compares, success=[get(key, count_only=True) for key in keys[:20]])
    assert [each.response_range.count for each in counted.responses] == [1] * 20
    deleted = etcd("KV/Txn", compare=compares, success=[*map(delete, keys[:20])])
    assert [each.response_delete_range.deleted for each in deleted.responses] == [1] * 20
    assert deleted.header.revision == 52


def test_transaction_of_only_gets_is_served_by_one_batched_read(server, etcd):
    """The gets need no command, and return the same response as behind a compare that holds."""
    server.put(b"a", b"b")
    options = [{"key": b"a"}, {"key": b"none"}, {"key": b"b", "keys_only": True}, {"key": b"a", "count_only": True}]
    gets = [{"request_range": each} for each in [*options, {"key": b"a", "min_mod_revision": 2}]]
    expected = etcd("KV/Txn", compare=[{"key": b"none", "version": 0}], success=gets)
    server.store.asked.clear()
    assert etcd("KV/Txn", success=gets) == expected
    assert [what for what, _options in server.store.asked] == ["get_many"]


def test_max_operations_per_transaction_is_configurable(serve):
    """The limit can be raised up to what the store accepts."""
    etcd, puts = serve(txn_operations_max=1_024).grpc(), [put(b"%d" % number) for number in range(1_025)]
    assert len(etcd("KV/Txn", success=puts[1:]).responses) == 1_024
    with pytest.raises(Failed, match="too many operations"):
        etcd("KV/Txn", success=puts)
