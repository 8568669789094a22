"""Quotas in the state machine: what the comparison with the model does not reach, or reaches too seldom."""

from __future__ import annotations

import random
from itertools import product
from unittest import mock

import pytest

from raftkv_core import commands as c
from raftkv_core.commands import Status
from raftkv_core.commands.principal import as_principal, encode_principal
from raftkv_core.errors import StreamInvalid
from raftkv_core.values import Quota
from raftkv_server.fsm import quotas
from raftkv_server.fsm.storage.meta import USAGE_KEY
from tests.server.fsm.harness import Node
from tests.server.fsm.rows import listed

OK, EXCEEDED = Status.OK, Status.QUOTA_EXCEEDED


def statuses(node: Node, *batch: bytes) -> list[int]:
    return [outcome.status for outcome in node.do(*batch)]


def test_quota_error_reports_the_quota_and_its_usage(begun: Node) -> None:
    """Of nested quotas, the inner one that is full refuses, and the puts around the refused one are applied."""
    begun.do(c.quota_set(b"red/", bytes_max=20), c.quota_set(b"red/a/", keys_max=1))
    puts = [c.put(key, b"12345") for key in (b"red/a/1", b"red/a/2", b"red/b", b"blue", b"red0")]
    _first, inner, outer, *others = begun.do(*puts)
    assert inner.payload.startswith("the quota on 'red/a/' is full: 1 of 1 keys are used, and this write adds 1.")
    assert outer.payload.startswith("the quota on 'red/' is full: 12 of 20 bytes are used, and this write adds 10.")
    assert [(each.status, each.revision) for each in others] == [(OK, 2), (OK, 3)]
    assert listed(begun) == [Quota(b"red/", 1, 12, None, 20, False), Quota(b"red/a/", 1, 12, 1, None, False)]


def test_put_is_counted_in_every_quota_whose_prefix_matches_its_key(begun: Node) -> None:
    """Folders of any depth, and other prefixes in and around them."""
    keys = [bytes(each) for length in range(1, 5) for each in product(b"a/\xff", repeat=length)]
    folders, choice = [b"", *(key for key in keys if key.endswith(b"/"))], random.Random(1)
    for size in range(40):
        prefixes = sorted({*choice.sample(folders, 1 + size % 8), *choice.sample(keys, size % 5)})
        begun.do(*(c.quota_set(prefix, keys_max=1_000) for prefix in prefixes))
        begun.do(*(c.put(key, bytes(size)) for key in keys))
        wanted = [sum(len(key) + size for key in keys if key.startswith(prefix)) for prefix in prefixes]
        assert [each.used_bytes for each in listed(begun)] == wanted
        begun.do(*map(c.quota_remove, prefixes))


def test_writes_that_add_no_usage_succeed_when_over_quota(begun: Node) -> None:
    """A transaction counts by its net effect, and neither the writer's name nor a content type counts."""
    begun.do(c.name_add("red", write=["*"]), c.put(b"r/a", b"123"), c.put(b"r/b", b"123"), c.quota_set(b"r/", 1, 1))
    rename = c.txn([], [c.op_put(b"r/c", b"123"), c.op_delete(b"r/b")])
    named = as_principal(encode_principal("red", 1), c.put(b"r/a", b"456"))
    typed = c.put(b"r/a", b"789", attributes={"content-type": "text/plain"})
    shorter, longer = c.put(b"r/a", b"1"), c.put(b"r/a", b"12")
    assert statuses(begun, rename, named, typed, shorter, longer, c.delete(b"r/c")) == [OK] * 4 + [EXCEEDED, OK]
    assert listed(begun) == [Quota(b"r/", 1, 4, 1, 1, False)]


def test_a_refused_put_does_not_use_up_its_sequence_number(begun: Node) -> None:
    """Its retry is executed once there is room, and is not answered as if it had been applied."""
    first, second, third = (c.put(b"r/%d" % n, b"", idempotency_key=b"me;turn=%d" % n) for n in (1, 2, 3))
    begun.do(c.quota_set(b"r/", keys_max=2), first)
    assert statuses(begun, second, third, third) == [OK, EXCEEDED, EXCEEDED]
    _raised, retried = begun.do(c.quota_set(b"r/", keys_max=3), third)
    assert (retried.status, retried.replayed, retried.revision) == (OK, False, 3)


def test_full_quota_allows_lock_renewal_but_refuses_a_larger_lock_value(begun: Node) -> None:
    """Otherwise a transaction could shrink the lock again, and spend those bytes on other keys."""
    begun.do(c.put(b"locks/a/7", b"me", lease=7, ttl_ms=1_000), c.quota_set(b"locks/", 0, 0))
    again, longer = (c.put(b"locks/a/7", value, lease=7) for value in (b"us", b"all"))
    other = c.put(b"locks/a/8", b"", lease=8, ttl_ms=1_000)
    assert statuses(begun, again, c.lease_keepalive([7]), longer, other) == [OK, OK, EXCEEDED, EXCEEDED]
    assert (listed(begun)[0].used_bytes, begun.machine.state.leases) == (9 + 2, 1)
    begun.do(c.lease_revoke(7))
    assert listed(begun) == [Quota(b"locks/", 0, 0, 0, 0, False)]


def test_new_quota_is_not_enforced_until_its_usage_is_counted(begun: Node) -> None:
    """Writes before and behind its place, a restart and a snapshot in between leave the count exact."""
    begun.do(*(c.put(b"r/%d" % number, b"v") for number in range(1, 8)))
    with mock.patch.object(quotas, "STEP_KEYS", 3):
        begun.do(c.quota_set(b"r/", keys_max=1))
        assert listed(begun) == [Quota(b"r/", 3, 12, 1, None, True)]
        assert statuses(begun, c.put(b"r/0", b"vv"), c.put(b"r/9", b"vvv"), c.delete(b"r/2", b"r/6")) == [OK] * 3
        begun.restart()
        begun.install(begun.stream())
        assert statuses(begun, c.quota_count(b"r/"), c.quota_count(b"r/"), c.put(b"r/8", b"")) == [OK, OK, EXCEEDED]
    assert listed(begun) == [Quota(b"r/", 5, 23, 1, None, False)]


def test_snapshot_with_different_quota_usage_is_refused(begun: Node) -> None:
    """The use is part of the second digest, so members also compare it."""
    begun.do(c.quota_set(b"r/", keys_max=5), c.put(b"r/a", b""))
    begun.commit()
    with begun.storage.write() as txn:
        txn.put("meta", USAGE_KEY, txn.get("meta", USAGE_KEY)[:-1] + b"\x09")
        txn.commit()
    with pytest.raises(StreamInvalid, match="do not match its digest"):
        begun.install(begun.unchecked_stream())


def test_the_number_of_quotas_is_limited(begun: Node) -> None:
    """At the limit, those that exist can still be changed."""
    with mock.patch.object(quotas, "QUOTAS_MAX", 2):
        batch = c.quota_set(b"a", 1), c.quota_set(b"b", 1), c.quota_set(b"c", 2), c.quota_set(b"b", 3)
        assert statuses(begun, *batch) == [OK, OK, Status.TOO_LARGE, OK]
    assert [(each.prefix, each.keys_max) for each in listed(begun)] == [(b"a", 1), (b"b", 3)]
