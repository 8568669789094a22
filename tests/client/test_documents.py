"""`json=` stores a program's own types, and `Entry.json` returns them."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import date, datetime, time, timezone
from enum import Enum
from itertools import count
from typing import Any, Literal, NamedTuple, NewType, TypedDict
from uuid import UUID

import msgspec
import pytest

from raftkv_client import Entry
from raftkv_client.forks import process_mutex
from raftkv_client.transactions import put
from raftkv_client.values import value_of

ID = UUID(int=7)


class Colour(Enum):
    RED = "red"


@dataclass
class Item:
    id: UUID
    colour: Colour | None = None
    size: tuple[float, Literal["cm"]] = (1.5, "cm")


@dataclass
class Order:
    day: date
    items: list[Item]
    times: dict[int, datetime] = field(default_factory=dict)
    more: Any = None


ORDER = Order(date(2026, 1, 2), [Item(ID, Colour.RED), Item(ID)], {1: datetime(2026, 1, 2, tzinfo=timezone.utc)})


def entry(value: bytes) -> Entry:
    return Entry("a", value, 1)


def test_dataclass_round_trips(db):
    """That includes transactions and changes. Other languages get plain JSON."""
    db.put("a", json=ORDER)
    db.txn(then=[put("b", json=[ORDER])])
    assert (db.get("a").json(Order), db.get("b").json(list[Order])) == (ORDER, [ORDER])
    assert next(db.watch(after=0)).json(Order) == ORDER
    assert db.get("a").json()["items"][0] == {"id": str(ID), "colour": "red", "size": [1.5, "cm"]}


@pytest.mark.parametrize("value", [ID, date(2026, 1, 2), datetime(2026, 1, 2, 3, 4, 5, 6), time(3, 4), 1.5, True])
def test_non_object_value_round_trips_with_its_type(value):
    """The value needs no enclosing JSON object."""
    found = entry(value_of(None, value)).json(type(value))
    assert (type(found), found) == (type(value), value)


@dataclass
class Box:
    id: UUID


@dataclass(frozen=True)
class Ticket:
    number: int = field(init=False, default_factory=count().__next__)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Item(ID, Colour.RED), Box | Item),
        (Box(ID), Item | Box),
        (date(2026, 1, 2), datetime | date),
        (Ticket(), Ticket),
        ({ID: {date(2026, 1, 2): {Colour.RED: 1}}}, dict[UUID, dict[date, dict[Colour, int]]]),
        ({1.5: {True: {"1": 1}}}, dict[float, dict[bool, dict[str, int]]]),
    ],
    ids=["more fields", "fewer fields", "date", "no argument", "own keys", "plain keys"],
)
def test_unions_dict_keys_and_non_init_fields_round_trip(value, kind):
    """That holds for the members of a union, for fields with `init=False`, and for keys."""
    assert entry(value_of(None, value)).json(kind) == value


@pytest.mark.parametrize("more", ["", ', "size": [1.5, "cm"], "newer": 1'], ids=["older", "newer"])
def test_union_decodes_to_the_member_with_most_matching_fields(more):
    """No member has exactly these fields, so it takes the one that knows most of them."""
    text = f'[{{"id": "{ID}", "colour": "red"{more}}}]'
    for kind in (list[Box | Item], list[Box] | list[Item]):
        assert entry(text.encode()).json(kind) == [Item(ID, Colour.RED)]


def test_dataclass_decoding_tolerates_unknown_and_missing_fields():
    """Unknown fields are ignored, missing ones get their defaults, and Z means UTC."""
    text = b'{"day": "2026-01-02", "items": [], "newer": 1, "times": {"1": "2026-01-02T00:00:00Z"}}'
    assert entry(text).json(Order) == Order(ORDER.day, [], ORDER.times)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[]", "the value is a list that does not fit dict"),
        ('{"items": []}', "the value lacks the field 'day' of Order"),
        ('{"day": "secret", "items": []}', r"the value\.day is a str that does not fit date$"),
        ('{"day": "2026-01-02", "items": [{"id": 7}]}', r"the value\.items\[0\]\.id is a int that does not fit UUID"),
    ],
)
def test_value_of_the_wrong_type_is_rejected(text, message):
    """The error names the place, and not the value."""
    with pytest.raises(ValueError, match=message):
        entry(text.encode()).json(Order)


def test_unsupported_type_raises_on_encode_and_decode():
    """The errors name what works."""
    with pytest.raises(TypeError, match="cannot store a set; convert it"):
        value_of(None, {"a": {1}})
    with pytest.raises(TypeError, match="use a model of pydantic"):
        entry(b"1").json(Exception)


UserId = NewType("UserId", int)


class Address(TypedDict):
    since: date


class Point(NamedTuple):
    x: int


@dataclass
class User:
    id: UserId | None
    addresses: dict[UserId, Address]
    points: list[Point]


USER = User(UserId(7), {UserId(8): {"since": date(2026, 1, 2)}}, [Point(1)])


@pytest.mark.parametrize("missing", [[], ["pydantic"]], ids=["all", "msgspec"])
def test_newtype_typeddict_and_namedtuple_decode_via_pydantic_or_msgspec(monkeypatch, missing):
    """NewType, TypedDict and NamedTuple come back, and the error for a misfit does not quote the value."""
    for name in missing:
        monkeypatch.setitem(sys.modules, name, None)
    found = entry(value_of(None, USER)).json(User)
    assert (found, type(found.points[0])) == (USER, Point)
    with pytest.raises(ValueError, match=r"^the value is a list that does not fit Point$") as raised:
        entry(b'["7"]').json(Point)
    assert raised.value.__context__ is None


def test_only_one_thread_at_a_time_lets_msgspec_analyze_a_type(monkeypatch):
    """Before 0.23, msgspec could crash the process otherwise."""
    make_decoder = msgspec.json.Decoder
    could_enter = []

    def probe(*arguments, **options):
        with ThreadPoolExecutor(1) as other_thread:
            could_enter.append(other_thread.submit(process_mutex().acquire, blocking=False).result())
        return make_decoder(*arguments, **options)

    monkeypatch.setitem(sys.modules, "pydantic", None)
    monkeypatch.setattr(msgspec.json, "Decoder", probe)
    assert (entry(b"[1]").json(Point), could_enter) == (Point(1), [False])


def test_unsupported_type_error_names_pydantic_and_msgspec(monkeypatch):
    """The client alone cannot read a NamedTuple."""
    for name in ("pydantic", "msgspec"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(TypeError, match="install msgspec or pydantic"):
        entry(b"[1]").json(Point)


def test_error_for_putting_a_dict_suggests_the_json_argument():
    """The error of `put("a", {...})` names `json=`."""
    with pytest.raises(TypeError, match="json=value"):
        put("a", {"b": 1})
