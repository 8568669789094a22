"""Parses human-readable durations, such as `10m` or `1h 30min`."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import Any, Final

import typer

from raftkv_client.errors import InvalidRequest

__all__ = ["duration_option", "parse_duration", "seconds_in"]

_UNITS_S: Final = {
    name: seconds
    for seconds, names in (
        (0.001, "ms"),
        (1, "s sec secs second seconds"),
        (60, "m min mins minute minutes"),
        (3_600, "h hr hrs hour hours"),
        (86_400, "d day days"),
        (604_800, "w week weeks"),
        (31_536_000, "y year years"),
    )
    for name in names.split()
}
_SPAN: Final = r"([0-9]+(?:\.[0-9]+)?) ?([a-z]+) ?"


def seconds_in(text: str) -> float:
    """Parse a duration with units, such as `1h 30min`, into seconds. Raises ValueError for any other text."""
    words = " ".join(text.lower().split())
    spans = re.findall(_SPAN, words)
    if not re.fullmatch(f"(?:{_SPAN})+", words) or any(unit not in _UNITS_S for _number, unit in spans):
        raise ValueError(text)
    return sum(float(number) * _UNITS_S[unit] for number, unit in spans)


def parse_duration(text: str) -> int:
    """Return the whole seconds of a duration such as `90d` or `1h 30min`. Raises InvalidRequest."""
    try:
        return round(seconds_in(text))
    except (ValueError, OverflowError):
        raise InvalidRequest(
            f"{text!r} is not a duration; use a number and s, min, h, d, w or y, as in 90d"
        ) from None


def duration_option(flag: str, about: str, *, minimum_s: float = -math.inf) -> Any:
    """Return a typer option that takes `10m` or a bare number of seconds, and passes the seconds as a float.

    Use it as `wait: Annotated[float, duration_option("--wait", "How long to wait.")] = 10`.
    """

    def parse(text: str) -> float:
        seconds = _parse_seconds(text)
        if seconds < minimum_s:
            raise typer.BadParameter(f"{text!r} is too short; give at least {minimum_s:g} seconds")
        return seconds

    return typer.Option(flag, help=f"{about} In seconds, or as in 10m.", parser=parse, metavar="DURATION")


def _parse_seconds(text: str) -> float:
    with suppress(ValueError):
        return float(text)
    with suppress(ValueError):
        return seconds_in(text)
    raise typer.BadParameter(f"{text!r} is not a duration; give seconds, or a number and ms, s, m, h or d, as in 10m")
