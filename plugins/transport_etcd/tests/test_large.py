"""Large responses are built beside the event loop, so that other clients are served meanwhile."""

import threading

import pytest
from raftkv_transport_etcd.services import kv_writes, range_options, transactions

from raftkv_core import commands

ALL = {"key": b"k", "range_end": b"l"}


@pytest.mark.parametrize(("count", "is_on_loop"), [(2, True), (8, False)])
@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("KV/DeleteRange", {**ALL, "prev_kv": True}),
        ("KV/Txn", {"success": [{"request_range": ALL}]}),
    ],
)
def test_only_large_responses_are_built_in_a_thread(server, etcd, monkeypatch, method, fields, count, is_on_loop):
    """Small ones would only lose time that way."""
    add_rows, seen = range_options.add_rows, []

    def noted(field, found, **options):
        seen.append((len(found), threading.get_ident()))
        add_rows(field, found, **options)

    for module in (kv_writes, range_options, transactions):
        monkeypatch.setattr(module, "add_rows", noted)
    server.apply(commands.txn([], [commands.op_put(b"k%d" % number, bytes(150_000)) for number in range(count)]))
    assert etcd(method, **fields).ByteSize() > count * 150_000
    loop = server.call(threading.get_ident)
    assert [(rows, thread == loop) for rows, thread in seen] == [(count, is_on_loop)]
