"""Every operation has one complete description."""

from __future__ import annotations

import runpy

import msgpack
import pytest
from msgspec.structs import astuple

from raftkv_core.commands import Op, Operator, Target, typed
from raftkv_core.commands.decode import BadCommand, decode_command
from raftkv_core.commands.plain_puts import (
    columns_of_plain_puts,
    decode_conditional_put,
    decode_put,
    decode_sequenced_put,
)
from raftkv_core.commands.sequence_numbers import SEQUENCED_HEAD
from raftkv_core.commands.typed import TYPES
from raftkv_core.commands.typed.base import TypedOperation, describes
from raftkv_core.commands.typed.keys import Get, KeyWrite, Put
from raftkv_core.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.support.operations import KEY, encode, example_of


@pytest.mark.parametrize("kind", TYPES.values())
def test_decoding_rejects_a_float_in_any_argument(kind):
    """A number with a fraction is refused in every place of every operation."""
    decode_command(encode(example_of(kind)))
    for name in kind.__struct_fields__:
        with pytest.raises(BadCommand):
            decode_command(encode(example_of(kind, **{name: 1.5})))


def test_opcode_without_an_operation_class_fails_at_import(monkeypatch):
    """The error names the operation and the place for its class."""
    monkeypatch.delitem(TYPES, Op.ADD)
    with pytest.raises(TypeError, match=r"Op\.ADD has no operation class; add one to raftkv_core/commands/typed"):
        runpy.run_path(typed.__file__)


@pytest.mark.parametrize(
    ("base", "unsaid"),
    [
        (KeyWrite, "check, named_lease, new_value, sent_value;"),
        (TypedOperation, "all_compares, audit_facts, audit_name, check, count_parts, growth, .*, sender, weight;"),
    ],
)
def test_incomplete_operation_class_is_refused(monkeypatch, base, unsaid):
    """The error lists what is missing, and the class is not registered."""
    monkeypatch.delitem(TYPES, Op.ADD)

    class Append(base, frozen=True):
        suffix: bytes

    with pytest.raises(TypeError, match=f"Append must also define {unsaid}"):
        describes(Op.ADD)(Append)
    assert Op.ADD not in TYPES


def test_two_operation_classes_cannot_share_an_opcode():
    """The error names both."""
    with pytest.raises(TypeError, match=r"both Add and Put use the opcode Op\.ADD"):
        describes(Op.ADD)(Put)


@pytest.mark.parametrize(
    ("arguments", "is_plain"),
    [
        ({}, True),
        ({"key": bytes(KEY_BYTES_MAX), "value": bytes(VALUE_BYTES_MAX)}, True),
        *(({"key": key}, False) for key in (b"", "a", bytes(KEY_BYTES_MAX + 1))),
        *(({"value": value}, False) for value in (None, "a", bytes(VALUE_BYTES_MAX + 1))),
        *(({"lease": lease}, False) for lease in (1, False, None)),
        *(({"want_previous": want}, False) for want in (True, 0)),
        ({"attributes": {"a": "b"}}, False),
    ],
)
def test_fast_put_decoders_give_the_same_result_as_the_general_decoder(arguments, is_plain):
    """They take only puts that the class accepts and that every store takes, and find the same key and value."""
    put = example_of(Put, **arguments)
    branch = [(1, KEY, b"", 0, None, False)] * 8 + [
        (1, put.key, put.value, put.lease, put.attributes, put.want_previous)
    ]
    columns = columns_of_plain_puts(branch)
    sequenced = decode_sequenced_put(SEQUENCED_HEAD + encode(put, b"turn"))
    if is_plain:
        assert sequenced == (b"turn", put.key, put.new_value())
        assert decode_command(encode(put)).operation == put
        assert decode_put(encode(put)) == (columns[0][-1], columns[1][-1]) == (put.key, put.new_value())
    else:
        assert decode_put(encode(put)) is columns is sequenced is None


UNCHANGED, PUT, GET = (KEY, 2, 1, 7), (1, KEY, b"new", 0, None, False), (int(Op.GET), KEY, None, 0)


def variants(part):
    """Yield the part with one field replaced, for each field and several values."""
    for place in range(len(part)):
        for other in (None, True, False, -1, 0, 1, 2, 3, 1.0, 1 << 63, "key", b"", b"other", {}):
            yield (*part[:place], other, *part[place + 1 :])


def test_compare_and_set_fast_path_accepts_only_commands_it_can_apply():
    """A command that it takes is valid, compares the revision of its key, and has a plain put and at most a get."""
    shapes = [
        *(([each], [PUT], [GET]) for each in variants(UNCHANGED)),
        *(([UNCHANGED], [each], [GET]) for each in variants(PUT)),
        *(([UNCHANGED], [PUT], [each]) for each in variants(GET)),
        *(([UNCHANGED] * a, [PUT] * b, [GET] * c) for a in range(3) for b in range(3) for c in range(3)),
        ([UNCHANGED], [PUT], [PUT]),
    ]
    taken = set()
    for shape in shapes:
        data = msgpack.packb((int(Op.TXN), None, *shape))
        if found := decode_conditional_put(data):
            key, value, revision = found
            txn = decode_command(data).operation
            assert [astuple(each) for each in txn.compares] == [(key, Target.MOD, Operator.EQUAL, revision, None)]
            assert txn.then == [Put(key, value, 0, None, False)]
            assert [type(each) for each in txn.otherwise] in ([], [Get])
            taken.add((revision, len(txn.otherwise)))
    assert taken == {(7, 0), (7, 1), (0, 1), (1, 1), (2, 1), (3, 1)}
