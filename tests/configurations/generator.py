"""Generates configurations in which each value of an option meets each value of every other option.

A *shape* says what runs: plugins, members and credentials. It decides which options apply. A test run starts with one
*row* of values, and after a kill gives each option that can change its other value.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from tests.configurations.options import FIXED_AT_BOOTSTRAP, varied_values

Row = Mapping[str, Any]
Choice = tuple[str, Any]
Pair = frozenset[Choice]

SHAPE: Mapping[str, tuple[Any, ...]] = {
    "storage": ("lmdb", "memory"),
    "consensus": ("solo", "pysyncobj", "sidecar"),
    "transport": (("http",), ("etcd",), ("etcd", "http")),
    "members": ("one", "listed", "joined", "with an observer"),
    "clients": ("open", "token", "tls", "jwt"),
    "peers": ("open", "secret", "tls"),
    "service": ((), ("backup",)),
    "data_dir": ("data", "my data/é/" + "long" * 30),
}
SHAPES_TRIED = 8
"""For each run, the best of this many shapes is chosen."""


def is_possible(shape: Row) -> bool:
    """Joins need the HTTP transport, and only `sidecar` has observers."""
    if shape["consensus"] == "solo":
        return shape["members"] == "one" and shape["peers"] == "open"
    if shape["members"] == "with an observer" and shape["consensus"] != "sidecar":
        return False
    return shape["members"] in ("one", "listed") or "http" in shape["transport"]


def applies(name: str, shape: Row) -> bool:
    """Return whether the shape runs the plugin to which an option belongs."""
    kind, _, rest = name.partition(".")
    plugin = rest.partition(".")[0]
    if kind in ("storage", "consensus"):
        return shape[kind] == plugin
    if kind in ("transport", "service"):
        return plugin in shape[kind]
    if kind == "sign_in":
        return shape["clients"] == "jwt"
    return kind != "middleware" or "http" in shape["transport"]


def changed(row: Row) -> Row:
    """Return the row for the restart."""
    return dict(map(_changed_choice, row.items()))


@cache
def _changed_choice(choice: Choice) -> Choice:
    name, value = choice
    if name in SHAPE or name.startswith(FIXED_AT_BOOTSTRAP):
        return choice
    first, second = varied_values()[name]
    return name, second if value == first else first


def pairs_of(row: Row) -> set[Pair]:
    """Return the pairs that a run covers, before and after its restart."""
    return {frozenset(pair) for each in (row, changed(row)) for pair in itertools.combinations(each.items(), 2)}


@cache
def _shapes() -> list[Row]:
    every = (dict(zip(SHAPE, values, strict=True)) for values in itertools.product(*SHAPE.values()))
    return [shape for shape in every if is_possible(shape)]


@cache
def _shapes_by_choice() -> dict[Choice, frozenset[int]]:
    """Return the indexes of the shapes in which each value can occur."""
    shapes = list(enumerate(_shapes()))
    found = {}
    for name, values in SHAPE.items():
        for value in values:
            found[name, value] = frozenset(index for index, shape in shapes if shape[name] == value)
    for name, values in varied_values().items():
        indexes = frozenset(index for index, shape in shapes if applies(name, shape))
        found |= {(name, value): indexes for value in values}
    return found


def possible_pairs() -> list[tuple[Choice, Choice]]:
    """Return all pairs of values that can occur together."""
    shapes = _shapes_by_choice()
    return [
        (first, second)
        for first, second in itertools.combinations(shapes, 2)
        if first[0] != second[0] and not shapes[first].isdisjoint(shapes[second])
    ]


def generate(seed: int) -> Iterator[Row]:
    """Yield rows until all possible pairs are covered."""
    dice = random.Random(seed)
    pairs = possible_pairs()
    dice.shuffle(pairs)
    uncovered = set(map(frozenset, pairs))
    for first, second in pairs:
        if frozenset((first, second)) not in uncovered:
            continue

        fitting = sorted(_shapes_by_choice()[first] & _shapes_by_choice()[second])
        shapes = [_shapes()[dice.choice(fitting)] for _ in range(SHAPES_TRIED)]
        rows = [_complete({**shape, **dict([first, second])}, uncovered, dice) for shape in shapes]
        best = max(rows, key=lambda row: len(pairs_of(row) & uncovered))
        uncovered -= pairs_of(best)
        yield best


def _complete(row: dict[str, Any], uncovered: set[Pair], dice: random.Random) -> Row:
    """Give each remaining option the value that covers the most new pairs with the values chosen so far."""

    def count_new_pairs(choice: Choice) -> int:
        return sum(frozenset((choice, other)) in uncovered for other in row.items())

    remaining = [name for name in varied_values() if name not in row and applies(name, row)]
    dice.shuffle(remaining)
    for name in remaining:
        choices = [(name, value) for value in varied_values()[name]]
        dice.shuffle(choices)
        row[name] = max(choices, key=count_new_pairs)[1]
    return row
