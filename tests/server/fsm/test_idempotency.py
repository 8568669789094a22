"""Idempotency keys and the clock: a retry gets the remembered answer, and no key is forgotten early."""

from __future__ import annotations

import msgpack
import pytest

from raftkv_core import commands
from raftkv_core.commands import Outcome, Status
from raftkv_core.commands.row_encoding import encode_record
from tests.server.fsm.checks import Pending
from tests.server.fsm.harness import Node, small_bounds


def one(node: Node, command: bytes, term: int = 1) -> Outcome:
    (outcome,) = node.do(command, term=term)
    return outcome


def test_retry_gets_the_original_response(begun: Node) -> None:
    """The same bytes again change nothing and are answered as before, marked as replayed, after a restart too."""
    begun.do(commands.put(b"a", b"0"))
    sent = [
        commands.put(b"a", b"1", want_previous=True, idempotency_key=b"1"),
        commands.delete(b"", b"", want_previous=True, idempotency_key=b"2"),
        commands.txn([], [commands.op_put(b"b", b""), commands.op_get(b"b")], idempotency_key=b"3"),
        commands.delete(b"none", idempotency_key=b"4"),
    ]
    first = [one(begun, command) for command in sent]
    assert first[0].payload == encode_record(1, 1, 1, 0, 0, b"0", None)
    assert first[1].payload == [1, [[b"a", encode_record(1, 2, 2, 0, 0, b"1", None)]]]
    begun.do(commands.put(b"z", b""))
    digests = begun.machine.digest, begun.machine.digest_local
    for _ in range(2):
        assert [one(begun, command) for command in sent] == [outcome._replace(replayed=True) for outcome in first]
        assert (begun.machine.digest, begun.machine.digest_local) == digests
        begun.commit()
        begun.restart()


def test_idempotency_key_reused_for_another_request_is_refused(begun: Node) -> None:
    """A request that differs in any byte is refused."""
    one(begun, commands.put(b"a", b"1", idempotency_key=b"i"))
    outcome = one(begun, commands.put(b"a", b"2", idempotency_key=b"i"))
    assert (outcome.status, outcome.revision) == (Status.IDEMPOTENCY_MISMATCH, 1)
    assert one(begun, commands.put(b"a", b"1", idempotency_key=b"i")).replayed


def test_large_response_is_stored_without_its_payload(begun: Node) -> None:
    """Up to `dedupe_outcome_bytes` the payload is kept; beyond it the retry learns that it is done."""
    begun.do(commands.settings({"dedupe_outcome_bytes": 100}), commands.put(b"a", b"x" * 500))
    command = commands.put(b"a", b"y", want_previous=True, idempotency_key=b"i")
    first = one(begun, command)
    assert len(first.payload) > 500
    assert one(begun, command) == first._replace(payload=None, replayed=True)


@pytest.mark.parametrize(("size", "kept"), [(-1, False), (0, True)])
def test_response_at_the_size_limit_is_stored_in_full(begun: Node, size: int, kept: bool) -> None:
    """An answer of exactly the limit is kept whole."""
    begun.do(commands.put(b"a", b"0"))
    row = encode_record(1, 1, 1, 0, 0, b"0", None)
    begun.do(commands.settings({"dedupe_outcome_bytes": len(msgpack.packb([2, row])) + size}))
    command = commands.put(b"a", b"y", want_previous=True, idempotency_key=b"i")
    one(begun, command)
    assert one(begun, command).payload == (row if kept else None)


def test_new_idempotency_keys_are_refused_at_the_key_count_limit(begun: Node) -> None:
    """Retries are still answered, and new keys are accepted again once old ones have expired."""
    begun.do(commands.settings({"dedupe_keys": 2, "dedupe_ttl_ms": 1_000}))
    one(begun, commands.put(b"a", b"", idempotency_key=b"1"))
    one(begun, commands.put(b"a", b"", idempotency_key=b"2"))
    third = commands.put(b"a", b"", idempotency_key=b"3")
    assert one(begun, third).status == Status.DEDUPE_FULL
    assert one(begun, commands.put(b"a", b"", idempotency_key=b"2")).replayed
    assert begun.machine.state.dedupe_keys == 2
    begun.do(commands.tick(1, 1_000), commands.tick(1, 1_000))
    assert begun.machine.state.dedupe_keys == 0
    assert one(begun, third) == (Status.OK, 3, None, False)


def test_new_idempotency_keys_are_refused_at_the_byte_limit(begun: Node) -> None:
    """The total size is limited too: 100,000 keys with answers of 4 KiB each would take 400 MB."""
    begun.do(commands.put(b"a", b"x" * 1_000))
    bare = commands.put(b"b", b"", idempotency_key=b"1")
    one(begun, bare)
    per_key = begun.machine.state.dedupe_bytes
    begun.do(commands.settings({"dedupe_bytes": per_key + 1_000, "dedupe_ttl_ms": 1_000}))
    large = commands.put(b"a", b"", want_previous=True, idempotency_key=b"2")
    first = one(begun, large)
    third = commands.put(b"b", b"", idempotency_key=b"3")
    refused = one(begun, third)
    assert (refused.status, refused.revision) == (Status.DEDUPE_FULL, first.revision)
    assert "dedupe_bytes" in refused.payload
    assert one(begun, large) == first._replace(replayed=True)
    assert begun.machine.state.dedupe_keys == 2
    begun.commit()
    begun.restart()
    assert one(begun, third).status == Status.DEDUPE_FULL
    begun.do(commands.settings({"dedupe_bytes": begun.machine.state.dedupe_bytes + 1}))
    assert one(begun, third).status == Status.OK
    for _ in range(700):
        if not begun.machine.state.dedupe_keys:
            break
        begun.do(commands.tick(1, 1_000))
    assert begun.machine.state.dedupe_bytes == 0


def test_idempotency_key_does_not_expire_before_its_ttl(begun: Node) -> None:
    """Remembered right before a tick, a key lives its whole time and one interval more."""
    begun.do(commands.settings({"dedupe_ttl_ms": 3_000, "tick_ms": 1_000}))
    command = commands.put(b"a", b"", idempotency_key=b"i")
    one(begun, command)
    for _ in range(3):
        begun.do(commands.tick(1, 1_000))
        assert one(begun, command).replayed
    begun.do(commands.tick(1, 1_000))
    assert begun.machine.state.clock_ms == 4_000
    assert not one(begun, command).replayed


def test_clock_tick_is_ignored_if_its_term_differs_from_the_term_of_its_entry(begun: Node) -> None:
    """A deposed leader's tick does not move the clock."""
    begun.do(commands.put(b"a", b"", idempotency_key=b"i"), commands.settings({"tick_ms": 60_000}))
    one(begun, commands.tick(1, 1_000))
    clock, before = begun.machine.state.clock_ms, begun.machine.digest_local
    for tick_term, entry_term in ((1, 2), (3, 2), (0, 2)):
        assert one(begun, commands.tick(tick_term, 60_000), entry_term).status == Status.OK
    assert (begun.machine.state.clock_ms, begun.machine.digest_local) == (clock, before)
    one(begun, commands.tick(2, 60_000), 2)
    assert begun.machine.state.clock_ms == clock + 60_000
    assert begun.machine.digest_local != before


def test_tick_advances_the_clock_by_the_elapsed_interval(begun: Node) -> None:
    """If the setting is raised while a tick is in flight, the tick still moves the clock by the old interval.
    Otherwise keys could expire almost a minute early."""
    waited = commands.tick(1, 1_000)
    begun.do(commands.settings({"tick_ms": 60_000}))
    begun.do(waited)
    assert begun.machine.state.clock_ms == 1_000


def test_changing_the_tick_interval_does_not_expire_an_idempotency_key_early(begun: Node) -> None:
    """While a tick is in flight, the setting is lowered, a key is remembered and the setting is raised again. The
    key, which allows for only the short interval, is not forgotten early."""
    begun.do(commands.settings({"tick_ms": 60_000}))
    begun.do(commands.tick(1, 1_000))
    under_way = commands.tick(1, 60_000)
    command = commands.put(b"a", b"", idempotency_key=b"i")
    begun.do(commands.settings({"tick_ms": 100, "dedupe_ttl_ms": 1_000}), command)
    begun.commit()
    begun.restart()
    begun.do(commands.settings({"tick_ms": 60_000}))
    begun.do(under_way)
    assert begun.machine.state.clock_ms == 1_100
    assert one(begun, command).replayed
    begun.do(under_way)
    assert begun.machine.state.clock_ms == 61_100
    assert not one(begun, command).replayed


def test_one_clock_tick_removes_at_most_256_expired_idempotency_keys(begun: Node) -> None:
    """A tick forgets at most 256 keys, the oldest first; later ticks forget the rest."""
    begun.do(commands.settings({"dedupe_ttl_ms": 1_000}))
    batch = [commands.put(b"a", b"", idempotency_key=b"%04d" % number) for number in range(600)]
    for at in range(0, 600, 200):
        begun.do(*batch[at : at + 200])
    begun.commit()
    left = []
    for _ in range(5):
        begun.do(commands.tick(1, 1_000))
        left.append(begun.machine.state.dedupe_keys)
    assert left == [600, 344, 88, 0, 0]
    begun.commit()
    with begun.storage.read() as txn:
        assert not list(txn.scan("dedupe"))
        assert not list(txn.scan("dedupe_expiry"))


def test_expired_idempotency_key_still_deduplicates_retries_until_it_is_removed(begun: Node) -> None:
    """An expired key answers retries until a tick removes it, because a remembered answer is never wrong."""
    begun.do(commands.settings({"dedupe_ttl_ms": 1_000}))
    with small_bounds(tick_removes=1):
        first, second = (commands.put(b"a", b"", idempotency_key=key) for key in (b"1", b"2"))
        begun.do(first, second)
        begun.do(commands.tick(1, 1_000), commands.tick(1, 1_000))
        assert one(begun, second).replayed
        assert not one(begun, first).replayed


def test_changing_the_ttl_setting_does_not_affect_existing_idempotency_keys(begun: Node) -> None:
    """A key keeps the expiry that it got, whether the setting later shrinks or grows."""
    long_lived, short_lived = (commands.put(b"a", b"", idempotency_key=key) for key in (b"1", b"2"))
    begun.do(commands.settings({"dedupe_ttl_ms": 5_000}), long_lived)
    begun.do(commands.settings({"dedupe_ttl_ms": 1_000}), short_lived)
    begun.do(commands.tick(1, 1_000), commands.tick(1, 1_000))
    assert not one(begun, short_lived).replayed
    assert one(begun, long_lived).replayed


def test_idempotency_key_count_survives_a_restart(begun: Node) -> None:
    """The count tells the leader whether to propose clock ticks."""
    assert (begun.machine.state.dedupe_keys, begun.machine.state.leases) == (0, 0)
    one(begun, commands.put(b"a", b"", idempotency_key=b"i"))
    begun.commit()
    begun.restart()
    assert begun.machine.state.dedupe_keys == 1
    assert dict(Pending(begun.machine).scan("dedupe"))
