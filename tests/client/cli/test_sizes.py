"""Commands and the configuration have a parser of sizes each, as they share no code, but accept the same sizes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import msgspec
import pytest

from raftkv_client import InvalidRequest
from raftkv_client.cli.sizes import parse_size
from raftkv_core._util.schema import convert_value, fields


class Limits(msgspec.Struct):
    value_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0


def parse_option(text: str) -> int:
    return convert_value(fields(Limits)["value_bytes"], text)


pytestmark = pytest.mark.parametrize("parse", [parse_size, parse_option], ids=["command", "configuration"])


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("12B", 12),
        ("1.5KiB", 1_536),
        ("1.5GiB", 3 << 29),
        ("1.1 GB", 1_100_000_000),
        (" 2  gib ", 2 << 30),
        ("1PiB", 1 << 50),
        ("0.1KiB", 102),
    ],
)
def test_size_may_have_a_unit_and_a_fraction(parse: Callable[[str], int], text: str, size: int) -> None:
    """Fractions are exact, and rounded down to whole bytes."""
    assert parse(text) == size


@pytest.mark.parametrize("text", ["", "64M", "MiB", "1,5GiB", ".5GiB", "1.5", "0.5B", "-1KiB", "1e3", "9" * 30])
def test_malformed_size_is_refused_with_an_example(parse: Callable[[str], int], text: str) -> None:
    """An ambiguous unit, a fraction of a byte and a negative size are errors."""
    with pytest.raises((InvalidRequest, ValueError), match="iB"):
        parse(text)
