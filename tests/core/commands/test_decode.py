"""Decoding turns any bytes into a command or a refusal, and never causes an exception at apply."""

from __future__ import annotations

import contextlib
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core import commands, limits
from raftkv_core.commands import NO_BASE, Base, Op, Operator, Status, Target
from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.commands.decode import BadCommand, decode_command
from raftkv_core.errors import InvalidRequest
from tests.server.fsm.checks import Pending, dump
from tests.server.fsm.harness import CLUSTER, HISTORY, Node, Storages
from tests.server.fsm.strategies import GARBAGE, examples
from tests.support.operations import encode
from tests.support.texts import text

U63 = (1 << 63) - 1
VALUE = b"v" * limits.LARGE_VALUE_BYTES_MAX
KEY = b"k" * limits.LONG_KEY_BYTES_MAX
keys = st.binary(min_size=1, max_size=12)
ends = st.one_of(st.none(), st.just(b""))
values = st.binary(max_size=20)
attributes = st.one_of(st.none(), st.dictionaries(text(max_size=5), text(max_size=5), max_size=3))
idempotency = st.one_of(st.none(), st.binary(min_size=1, max_size=128))
numbers = st.integers(0, U63)
digests = st.integers(0, (1 << 64) - 1)
flags = st.booleans()
lease_ids = st.integers(1, U63)
ttls = st.integers(1, limits.LEASE_TTL_MS_MAX)

# Any msgpack value, with a bias towards the parts of commands.
scalars = st.one_of(
    st.none(),
    flags,
    st.integers(-(1 << 63), (1 << 64) - 1),
    st.integers(0, 20),
    st.sampled_from(Op),
    st.floats(),
    text(max_size=5),
    st.binary(max_size=5),
    st.sampled_from([b"", b"a", "a", next(iter(DEFAULTS)), b"x" * 16, 1, 2, 3, True, 1.0]),
    st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=3)),
    st.builds(msgpack.Timestamp, st.integers(0, 1 << 34), st.integers(0, 999_999_999)),
)
anything = st.recursive(
    scalars,
    lambda inner: st.one_of(
        st.lists(inner, max_size=5),
        st.dictionaries(st.one_of(text(max_size=3), st.integers(0, 99)), inner, max_size=3),
    ),
    max_leaves=12,
)
shaped = st.builds(
    lambda op, key, rest: [op, key, *rest],
    st.one_of(st.sampled_from(Op).map(int), scalars),
    st.one_of(st.none(), st.binary(min_size=1, max_size=3), scalars),
    st.lists(anything, max_size=7),
)


def pack(value: Any) -> bytes:
    return msgpack.packb(value, default=int)


@given(st.one_of(st.binary(max_size=60), anything.map(pack), shaped.map(pack)))
@examples(400)
def test_decoding_arbitrary_bytes_raises_only_bad_command(data: bytes) -> None:
    """Decoding raises only BadCommand, and every decoded command can be weighed."""
    try:
        operation = decode_command(data).operation
    except BadCommand:
        return
    assert 1 <= operation.weight() <= 48


PARTS = {
    Op.PUT: [1, None, b"a", b"v", 0, None, False],
    Op.DELETE: [2, b"i", b"a", None, True],
    Op.TXN: [
        3,
        None,
        [[b"a", 4, 1, b""]],
        [[1, b"a", b"", 0, {"t": "x"}, True]],
        [[15, b"a", b"", 3], [2, b"a", None, True]],
    ],
    Op.COMPACT: [4, None, 0],
    Op.SETTINGS: [5, b"j", {"history_revisions": 5}],
    Op.GENESIS: [6, None, b"c" * 16, b"h" * 16, 1, dict(DEFAULTS), 0, NO_BASE],
    Op.REPORT: [7, None, "n", [1], True, False],
    Op.TICK: [8, b"k", 1, 1_000],
    Op.SEAL: [9, None, b"h" * 16],
    Op.CHECK: [10, None, "n", 1_024, [1, 2]],
    Op.LEASE_GRANT: [11, None, 7, 1_000],
    Op.LEASE_KEEPALIVE: [12, None, [7, 8]],
    Op.LEASE_REVOKE: [13, b"l", 7],
    Op.EXPIRE: [14, None, 7, 3_000],
    Op.EXPIRE_PART: [64, None, 7, 3_000, 5],
    Op.ADD: [16, None, b"n", -1],
    Op.PUT_LEASED: [17, None, b"a", b"v", 9, 1_000, None, False],
    Op.TXN_LEASED: [18, None, [], [[17, b"a", b"", 7, 0, None, True], [16, b"n", 1]], []],
    Op.TXN_WIDE: [
        20,
        None,
        [[b"a", 3, 3, 9, b""]],
        [[20, [], [[21, b"", b"", 1, 2, True, True], [22, b"a", b"b", True]], []], [23, b"a", None, 0, True]],
        [],
    ],
    Op.ADVERTISE: [24, None, "n", "etcd", ["http://n:1"]],
    Op.TXN_STRICT: [31, None, [[b"a", 2, 3, 9, b""]], [[2, b"a", None, False]], []],
}


@st.composite
def damaged(draw: Any) -> bytes:
    """A good command with one or two parts, at any depth, replaced, dropped or doubled."""
    command = msgpack.unpackb(msgpack.packb(PARTS[draw(st.sampled_from(list(PARTS)))]))
    for _ in range(draw(st.integers(1, 2))):
        place = command
        while True:
            at = draw(st.integers(0, max(0, len(place) - 1)))
            inner = place[at] if at < len(place) else None
            if isinstance(inner, list) and inner and draw(flags):
                place = inner
                continue
            break
        how = draw(st.sampled_from(["replace", "replace", "replace", "drop", "double"]))
        if how == "replace" and place:
            place[at] = draw(anything)
        elif how == "drop" and len(place) > 1:
            del place[at]
        else:
            place.insert(at, draw(scalars) if inner is None else inner)
    return pack(command)


@given(st.lists(st.one_of(damaged(), shaped.map(pack), st.binary(max_size=8)), min_size=1, max_size=8))
@examples(400)
def test_apply_never_raises_for_a_decoded_command(storages: Storages, batch: list[bytes]) -> None:
    """No command raises at apply: a bad one is INVALID and leaves no trace; those beside it work, up to a seal."""
    with Node(storages) as node:
        node.begin()
        good = [commands.put(b"good%d" % number, b"") for number in range(len(batch))]
        outcomes = node.do(*(command for pair in zip(batch, good, strict=True) for command in pair))
        sealed = False
        for data, bad, fine in zip(batch, outcomes[::2], outcomes[1::2], strict=True):
            sealed = sealed or (bad.status == Status.OK and decode_command(data).operation.op == Op.SEAL)
            assert fine.status == (Status.SEALED if sealed else Status.OK)
            with contextlib.suppress(BadCommand):
                is_of_no_member = decode_command(data).operation.op == Op.ADVERTISE and "not registered" in str(
                    bad.payload
                )
                assert bad.status != Status.INVALID or is_of_no_member
                continue
            assert (bad.status, bad.replayed) == (Status.INVALID, False)
            assert isinstance(bad.payload, str)
        node.commit()
        node.restart()


@pytest.mark.parametrize("data", GARBAGE, ids=lambda data: data.hex()[:40])
def test_invalid_commands_change_no_state(begun: Node, data: bytes) -> None:
    """Each of these is INVALID and changes no table, no counter and no digest."""
    before = dump(Pending(begun.machine))["kv"], begun.machine.digest, begun.machine.digest_local
    (outcome,) = begun.do(data)
    assert (outcome.status, outcome.revision) == (Status.INVALID, 0)
    assert (dump(Pending(begun.machine))["kv"], begun.machine.digest, begun.machine.digest_local) == before


def test_huge_declared_length_is_refused_at_once() -> None:
    """Lengths beyond the data, and endless nesting, are refused at once."""
    for data in (b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\x91" * 100_000):
        with pytest.raises(BadCommand):
            decode_command(data)


# -------------------------------------------------------------------- builders

operations = st.lists(
    st.one_of(
        st.builds(commands.op_put, keys, values, attributes=attributes, want_previous=flags, lease=numbers),
        st.builds(commands.op_delete, keys, ends, want_previous=flags),
        st.builds(commands.op_get, keys, ends, limit=numbers),
    ),
    max_size=4,
)
compares = st.lists(
    st.one_of(
        st.builds(
            commands.compare,
            keys,
            st.sampled_from([t for t in Target if t is not Target.VALUE]),
            st.sampled_from(Operator),
            numbers,
        ),
        st.builds(commands.compare, keys, st.just(Target.VALUE), st.sampled_from(Operator), values),
    ),
    max_size=3,
)
settings = st.fixed_dictionaries({}, optional={name: st.just(value) for name, value in DEFAULTS.items()})
built = st.one_of(
    st.builds(
        commands.put,
        keys,
        values,
        lease=numbers,
        attributes=attributes,
        want_previous=flags,
        idempotency_key=idempotency,
    ),
    st.builds(commands.delete, keys, ends, want_previous=flags, idempotency_key=idempotency),
    st.builds(commands.txn, compares, operations, operations, idempotency_key=idempotency),
    st.builds(commands.compact, numbers),
    st.builds(commands.settings, settings),
    st.builds(
        commands.genesis,
        st.binary(min_size=16, max_size=16),
        st.binary(min_size=16, max_size=16),
        st.just(DEFAULTS),
        base_revision=st.just(U63),
        base=st.builds(Base, numbers, numbers, digests, digests),
    ),
    st.builds(
        commands.report,
        text(min_size=1, max_size=16),
        st.lists(numbers, min_size=1, max_size=64),
        low_space=flags,
        gone=flags,
    ),
    st.builds(commands.tick, numbers, st.integers(100, 60_000)),
    st.builds(commands.add, keys, st.integers(-U63 - 1, U63), idempotency_key=idempotency),
    st.builds(commands.lease_grant, lease_ids, ttls, idempotency_key=idempotency),
    st.builds(commands.lease_keepalive, st.lists(lease_ids, min_size=1, max_size=5)),
    st.builds(commands.lease_revoke, lease_ids, idempotency_key=idempotency),
    st.builds(commands.expire, lease_ids, numbers),
    st.builds(commands.seal, st.binary(min_size=16, max_size=16)),
    st.builds(commands.check, text(min_size=1, max_size=16), numbers, st.tuples(digests, digests)),
)


@given(built)
@examples(400)
def test_built_commands_survive_a_decode_and_encode_round_trip(data: bytes) -> None:
    """Encoding is canonical: a decoded command packs to the same bytes."""
    command = decode_command(data)
    assert encode(command.operation, command.idempotency_key) == data


def decoded(command: bytes) -> list:
    """Check a command, and return its array."""
    decode_command(command)
    return msgpack.unpackb(command)


def test_each_put_with_a_ttl_gets_a_new_lease_id_that_a_retry_reuses() -> None:
    """Each key gets its own lease, and a retry names the same one."""
    leases = [decoded(commands.put(b"k", b"", ttl_ms=9))[4] for _ in range(2)]
    assert 0 not in leases
    assert leases[0] != leases[1]
    assert commands.put(b"k", b"", ttl_ms=9, idempotency_key=b"i") == commands.put(
        b"k", b"", ttl_ms=9, idempotency_key=b"i"
    )
    assert decoded(commands.txn([], [commands.op_put(b"k", b"", ttl_ms=9)]))[3][0][3] > 0


def test_command_builders_encode_their_arguments_in_the_expected_order() -> None:
    """One example of each, argument by argument."""
    assert decoded(commands.put(b"k", b"v", attributes={"t": "x"}, want_previous=True, idempotency_key=b"i")) == [
        Op.PUT,
        b"i",
        b"k",
        b"v",
        0,
        {"t": "x"},
        True,
    ]
    assert decoded(commands.put(b"k", b"v", lease=3)) == [Op.PUT_LEASED, None, b"k", b"v", 3, 0, None, False]
    assert decoded(commands.put(b"k", b"", lease=3, ttl_ms=9))[4:6] == [3, 9]
    assert decoded(commands.txn([], [commands.op_add(b"n", -2)])) == [
        Op.TXN_LEASED,
        None,
        [],
        [[16, b"n", -2]],
        [],
    ]
    assert decoded(commands.delete(b"k", b"", want_previous=True)) == [Op.DELETE, None, b"k", b"", True]
    assert decoded(
        commands.txn(
            [commands.compare(b"k", Target.VERSION, Operator.LESS, 4)],
            [commands.op_get(b"", b"", limit=2)],
            [commands.op_delete(b"k"), commands.op_put(b"k", b"v")],
        )
    ) == [
        Op.TXN,
        None,
        [[b"k", Target.VERSION, Operator.LESS, 4]],
        [[Op.GET, b"", b"", 2]],
        [[Op.DELETE, b"k", None, False], [Op.PUT, b"k", b"v", 0, None, False]],
    ]
    assert decoded(commands.compact(7)) == [Op.COMPACT, None, 7]
    assert decoded(commands.settings({"tick_ms": 100})) == [Op.SETTINGS, None, {"tick_ms": 100}]
    assert decoded(commands.report("n", [1, 2], low_space=True)) == [Op.REPORT, None, "n", [1, 2], True, False]
    assert decoded(commands.tick(9, 250)) == [Op.TICK, None, 9, 250]
    assert decoded(commands.seal(HISTORY)) == [Op.SEAL, None, HISTORY]
    assert decoded(commands.check("n", 9, (1, 2))) == [Op.CHECK, None, "n", 9, [1, 2]]
    assert decoded(commands.genesis(CLUSTER, HISTORY, DEFAULTS, base_revision=9, base=Base(1, 2, 3, 4))) == [
        Op.GENESIS,
        None,
        CLUSTER,
        HISTORY,
        limits.FORMAT,
        dict(DEFAULTS),
        9,
        [1, 2, 3, 4],
    ]


def test_failed_builder_does_not_corrupt_the_next_command() -> None:
    """The packer is shared, so the remains of a failed call must not appear in the next."""
    expected = commands.put(b"a", b"1")
    for wrong in ({"t": "\ud800"}, {"x" * 100: "y" * 5_000}):
        with pytest.raises(InvalidRequest):
            commands.put(b"a", b"1", attributes=wrong)
        assert commands.put(b"a", b"1") == expected


def nested(depth: int) -> list[Any]:
    made: list[Any] = []
    for _ in range(depth):
        made = [made]
    return made


class Numeral(int):
    """A subclass of int."""


odd = st.one_of(
    scalars,
    st.sampled_from([-1, 1 << 63, (1 << 64) - 1, 1 << 64, -(1 << 64), 10**5_000, float("nan"), 1j]),
    st.sampled_from([b"k" * 4_097, b"i" * 129, VALUE + b"v", "k" * 4_097, "\ud800", "n" * 65, "é" * 33]),
    st.sampled_from([bytearray(b"a"), memoryview(b"a"), Numeral(1), object()]),
    st.builds(lambda: memoryview(b"ab").cast("H")),
    st.builds(nested, st.just(5_000)),
    st.sampled_from([*Target, *Operator, Target, commands.put, range(3), frozenset([1])]),
    st.dictionaries(st.one_of(text(max_size=3), st.integers(), st.sampled_from(list(DEFAULTS))), scalars, max_size=3),
    st.lists(scalars, max_size=3),
    st.just({**DEFAULTS, "tick_ms": True}),
    st.just({"x": "\udfff"}),
)


def sometimes(good: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Draw mostly valid values, so that an odd one usually comes alone."""
    return st.one_of(good, good, good, odd)


odd_operations = st.one_of(
    st.tuples(
        st.just(commands.op_put),
        st.tuples(sometimes(keys), sometimes(values)),
        st.fixed_dictionaries(
            {}, optional={"lease": odd, "attributes": sometimes(attributes), "want_previous": sometimes(flags)}
        ),
    ),
    st.tuples(
        st.just(commands.op_delete),
        st.tuples(sometimes(keys), sometimes(ends)),
        st.fixed_dictionaries({}, optional={"want_previous": sometimes(flags)}),
    ),
    st.tuples(
        st.just(commands.op_get),
        st.tuples(sometimes(keys), sometimes(ends)),
        st.fixed_dictionaries({}, optional={"limit": sometimes(numbers)}),
    ),
)
odd_compares = st.tuples(
    st.just(commands.compare),
    st.tuples(
        sometimes(keys),
        sometimes(st.sampled_from(Target)),
        sometimes(st.sampled_from(Operator)),
        sometimes(st.one_of(numbers, values)),
    ),
    st.just({}),
)
key_option = {"idempotency_key": sometimes(idempotency)}
ids = sometimes(st.binary(min_size=16, max_size=16))
odd_commands = st.one_of(
    st.tuples(
        st.just(commands.put),
        st.tuples(sometimes(keys), sometimes(values)),
        st.fixed_dictionaries(
            {},
            optional={
                "lease": sometimes(numbers),
                "attributes": sometimes(attributes),
                "want_previous": sometimes(flags),
                **key_option,
            },
        ),
    ),
    st.tuples(
        st.just(commands.delete),
        st.tuples(sometimes(keys), sometimes(ends)),
        st.fixed_dictionaries({}, optional={"want_previous": sometimes(flags), **key_option}),
    ),
    st.tuples(
        st.just(commands.txn),
        st.tuples(sometimes(compares), sometimes(operations), sometimes(operations)),
        st.fixed_dictionaries({}, optional=key_option),
    ),
    st.tuples(st.just(commands.compact), st.tuples(sometimes(numbers)), st.just({})),
    st.tuples(st.just(commands.settings), st.tuples(sometimes(settings)), st.just({})),
    st.tuples(
        st.just(commands.genesis),
        st.tuples(ids, ids, sometimes(st.just(DEFAULTS))),
        st.fixed_dictionaries(
            {},
            optional={
                "base_revision": sometimes(numbers),
                "base": sometimes(
                    st.builds(Base, sometimes(numbers), sometimes(numbers), sometimes(digests), sometimes(digests))
                ),
            },
        ),
    ),
    st.tuples(
        st.just(commands.report),
        st.tuples(sometimes(text(min_size=1, max_size=9)), sometimes(st.lists(sometimes(numbers), max_size=3))),
        st.fixed_dictionaries({"low_space": sometimes(flags)}, optional={"gone": sometimes(flags)}),
    ),
    st.tuples(st.just(commands.tick), st.tuples(sometimes(numbers), sometimes(st.just(1_000))), st.just({})),
    st.tuples(st.just(commands.seal), st.tuples(ids), st.just({})),
    st.tuples(
        st.just(commands.check),
        st.tuples(
            sometimes(text(min_size=1, max_size=9)),
            sometimes(numbers),
            sometimes(st.tuples(sometimes(digests), sometimes(digests))),
        ),
        st.just({}),
    ),
)


@given(st.one_of(odd_commands, odd_commands, odd_operations, odd_compares))
@examples(400)
def test_builder_returns_a_valid_command_or_raises_invalid_request(storages: Storages, call: Any) -> None:
    """Every argument is checked before the proposal, so a caller need only expect InvalidRequest. Otherwise a lease
    of 70 bits would fail in the packer, and a negative lease or a flag of 1 only at apply.
    """
    build, positional, named = call
    try:
        made = build(*positional, **named)
    except InvalidRequest:
        return
    if type(made) is not bytes:
        compared = [made] if build is commands.compare else []
        made = commands.txn(compared, [] if compared else [made])
    decode_command(made)
    with Node(storages) as node:
        if build is not commands.genesis:
            node.begin()
            (outcome,) = node.do(made)
            assert outcome.status != Status.INVALID


@pytest.mark.parametrize("depth", [400, 1_000])
@pytest.mark.parametrize(
    "around",
    [
        b"\x98\x06\xc0\xc4\x10" + b"c" * 16 + b"\xc4\x10" + b"h" * 16 + b"%s\x80\x00\x00",
        b"\x95\x03\xc0\x91\x94\xc4\x01a%s\x01\x01\x90\x90",
        b"\x95\x03\xc0\x91\x94\xc4\x01a\x01%s\x01\x90\x90",
        b"\x95\x03\xc0\x90\x91\x94%s\xc4\x01a\xc0\x00\x90",
        b"\x93\x05\xc0\x81\xa7tick_ms%s",
        b"\x94\x08\xc0\x01%s",
    ],
    ids=["format", "target", "operator", "operation", "setting", "interval"],
)
def test_deep_nesting_is_refused_with_a_short_message(begun: Node, around: bytes, depth: int) -> None:
    """The refusal must not print its input: arrays a thousand deep would exceed the recursion limit in the middle of
    apply, on every node and at each replay.
    """
    (outcome,) = begun.do(around % (b"\x91" * depth + b"\x01"))
    assert outcome.status == Status.INVALID
    assert len(outcome.payload) < 200


def test_error_does_not_echo_a_huge_input(begun: Node) -> None:
    """A name of half a mebibyte is not sent back."""
    (outcome,) = begun.do(msgpack.packb([5, None, {"x" * (1 << 19): 1}]))
    assert outcome.status == Status.INVALID
    assert len(outcome.payload) < 500


@pytest.mark.parametrize("key", [1, 1.5, True, None, msgpack.Timestamp(1, 2), msgpack.ExtType(1, b"")])
def test_map_keys_must_be_text_or_bytes(begun: Node, key: Any) -> None:
    """Other types hash less safely: keys chosen to collide would stall every node, at every replay."""
    (outcome,) = begun.do(msgpack.packb([9, None, {key: 1}]))
    assert (outcome.status, "well-formed" in outcome.payload) == (Status.INVALID, True)


# -------------------------------------------------------------------- bounds, one below and one above


def attributes_of(size: int) -> dict[str, str]:
    """Return a map that packs to `size` bytes: 1 for the map's head, 2 for the key, 3 for the text's head, and the
    text.
    """
    made = {"t": "x" * (size - 6)}
    assert len(msgpack.packb(made)) == size
    return made


GOOD = {
    "longest key": lambda: commands.put(KEY, b""),
    "largest value": lambda: commands.put(b"a", VALUE),
    "largest attributes": lambda: commands.put(b"a", b"", attributes=attributes_of(limits.ATTRIBUTES_BYTES_MAX)),
    "all the largest": lambda: commands.put(
        KEY, VALUE, attributes=attributes_of(limits.ATTRIBUTES_BYTES_MAX), idempotency_key=b"i" * 128
    ),
    "longest bounds": lambda: commands.delete(KEY, KEY[:-1] + b"l"),
    "whole range": lambda: commands.delete(b"", b""),
    "most compares": lambda: commands.txn([commands.compare(b"a", Target.MOD, Operator.EQUAL, 0)] * 1_024, []),
    "most operations": lambda: commands.txn([], [commands.op_put(b"a", b"")] * 1_024),
    "most else operations": lambda: commands.txn([], [], [commands.op_put(b"a", b"")] * 1_024),
    "largest revision": lambda: commands.compact(U63),
    "largest command": lambda: commands.txn(
        [], [commands.op_put(b"a", VALUE), commands.op_put(b"b", bytes(limits.COMMAND_BYTES_MAX - len(VALUE) - 64))]
    ),
}
BAD: dict[str, tuple[Any, str]] = {
    "empty key": (lambda: commands.put(b"", b""), "empty_key"),
    "key too long": (lambda: commands.put(KEY + b"k", b""), "key_too_long"),
    "value too large": (lambda: commands.put(b"a", VALUE + b"v"), "value_too_large"),
    "attributes too large": (
        lambda: commands.op_put(b"a", b"", attributes=attributes_of(4_097)),
        "attributes_too_large",
    ),
    "idempotency key too long": (lambda: commands.put(b"a", b"", idempotency_key=b"i" * 129), "bad_idempotency_key"),
    "empty idempotency key": (lambda: commands.put(b"a", b"", idempotency_key=b""), "bad_idempotency_key"),
    "bound too long": (lambda: commands.delete(b"a", KEY + b"k"), "key_too_long"),
    "range the wrong way": (lambda: commands.op_get(b"b", b"a"), "empty_range"),
    "empty range": (lambda: commands.op_delete(b"a", b"a"), "empty_range"),
    "empty key to delete": (lambda: commands.delete(b""), "empty_key"),
    "number for a value": (lambda: commands.compare(b"a", Target.VALUE, Operator.EQUAL, 1), "bad_compare"),
    "value for a number": (lambda: commands.compare(b"a", Target.MOD, Operator.EQUAL, b"1"), "bad_compare"),
    "too many operations": (lambda: commands.txn([], [commands.op_put(b"a", b"")] * 1_025), "txn_too_large"),
    "lease below 0": (lambda: commands.put(b"a", b"", lease=-1), "bad_lease"),
    "lease above 63 bits": (lambda: commands.op_put(b"a", b"", lease=U63 + 1), "bad_lease"),
    "limit below 0": (lambda: commands.op_get(b"a", b"", limit=-1), "bad_limit"),
    "number below 0 to compare": (lambda: commands.compare(b"a", Target.MOD, Operator.EQUAL, -1), "bad_compare"),
    "setting out of range": (lambda: commands.settings({"tick_ms": 1}), "bad_setting"),
    "operation made by hand": (lambda: commands.txn([], [(1, b"a", b"", 0, None, False)]), "bad_txn"),  # type: ignore[list-item]
    "negative revision": (lambda: commands.compact(-1), "bad_revision"),
    "revision too large": (lambda: commands.compact(U63 + 1), "bad_revision"),
    "command too large": (
        lambda: commands.txn([], [commands.op_put(b"a", VALUE), commands.op_put(b"b", VALUE)]),
        "command_too_large",
    ),
}


@pytest.mark.parametrize("name", GOOD)
def test_command_at_the_limit_is_built_and_applied(begun: Node, name: str) -> None:
    """At its limit a command is good everywhere: in its builder, in decoding, at apply and in storage."""
    data = GOOD[name]()
    assert len(data) <= limits.COMMAND_BYTES_MAX
    decode_command(data)
    begun.do(commands.raise_limits(3))
    (outcome,) = begun.do(data)
    assert outcome.status in (Status.OK, Status.FUTURE_REVISION)
    (outcome,) = begun.do(data)  # now with something to replace
    begun.commit()


@pytest.mark.parametrize("name", BAD)
def test_command_over_the_limit_is_refused_by_the_builder(name: str) -> None:
    """One beyond the limit is refused before anything is proposed, with a code that names it."""
    build, code = BAD[name]
    with pytest.raises(InvalidRequest) as raised:
        build()
    assert raised.value.code == code


@pytest.mark.parametrize(
    "command",
    [
        [1, None, KEY + b"k", b"", 0, None, False],
        [1, None, b"a", VALUE + b"v", 0, None, False],
        [1, None, b"a", b"", 0, {"t": "x" * 4_091}, False],
        [1, None, b"a", b"", U63 + 1, None, False],
        [2, None, b"", KEY + b"k", False],
        [2, None, KEY + b"k", b"", False],
        [3, None, [[b"a", 2, 1, 0]] * 1_025, [], []],
        [3, None, [], [[2, b"a", None, False]] * 1_025, []],
        [3, None, [], [], [[15, b"a", None, 0]] * 1_025],
        [4, None, U63 + 1],
        [5, None, {"tick_ms": 99}],
        [5, None, {"tick_ms": 60_001}],
        [6, None, b"c" * 15, b"h" * 16, 1, dict(DEFAULTS), 0, NO_BASE],
        [6, None, b"c" * 16, b"h" * 17, 1, dict(DEFAULTS), 0, NO_BASE],
        [6, None, b"c" * 16, b"h" * 16, 2, dict(DEFAULTS), 0, NO_BASE],
        [6, None, b"c" * 16, b"h" * 16, True, dict(DEFAULTS), 0, NO_BASE],
        [6, None, b"c" * 16, b"h" * 16, 1, {"tick_ms": 100}, 0, NO_BASE],
        [6, None, b"c" * 16, b"h" * 16, 1, dict(DEFAULTS), 0, 0],
        [6, None, b"c" * 16, b"h" * 16, 1, dict(DEFAULTS), 0, [0, 0, 0]],
        [6, None, b"c" * 16, b"h" * 16, 1, dict(DEFAULTS), 0, [0, 0, 0, -1]],
        [6, None, b"c" * 16, b"h" * 16, 1, dict(DEFAULTS), 0, [0, -1, 0, 0]],
        [6, None, b"c" * 16, b"h" * 16, 1, dict(DEFAULTS), 0, [1, 0, 0, 0]],
        [8, None, 1],
        [8, None, 1, 99],
        [3, None, [], [[True, b"a", b"", 0, None, False]], []],
        [3, None, [], [[1.0, b"a", b"", 0, None, False]], []],
        [8, None, 1, 60_001],
        [7, None, "n" * 65, [1], False, False],
        [7, None, "", [1], False, False],
        [7, None, "é" * 33, [1], False, False],
        [7, None, "n", [], False, False],
        [7, None, "n", [1] * 65, False, False],
    ],
    ids=lambda command: msgpack.packb(command).hex()[:24],
)
def test_command_over_the_limit_is_refused_at_apply(begun: Node, command: list[Any]) -> None:
    """A command that a builder would refuse is INVALID on every node, wherever it came from."""
    (outcome,) = begun.do(msgpack.packb(command))
    assert outcome.status == Status.INVALID
