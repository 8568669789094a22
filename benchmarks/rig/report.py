"""Shows the results of `benchmarks.workloads` as a table in Markdown and as a chart."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape
from math import log2
from typing import Final

__all__ = ["RATE", "Result", "Sections", "draw_chart", "format_spread", "format_table"]

RATE: Final = "/s"
"""The unit of which more is better. All others are costs."""

_LEFT: Final = 370
_DOUBLING: Final = 64
"""Width of a factor of two in the chart."""
_DOUBLINGS_MAX: Final = 3
_MIDDLE: Final = _LEFT + _DOUBLINGS_MAX * _DOUBLING
_LINE: Final = 18


@dataclass(frozen=True)
class Result:
    """RaftKV's figure for one work, and the figure that it is compared with."""

    title: str
    own: float
    other: float
    unit: str = RATE
    other_name: str = "etcd"
    gains: Sequence[float] = ()
    """The ratio to an older RaftKV in each round."""
    p99_ms: tuple[float, float] | None = None
    """The 99th percentile of latency: RaftKV's, and the other's."""
    ratios: Sequence[float] = ()
    """The ratio in each round, if both sides were measured in it."""

    @property
    def ratio(self) -> float:
        return self.own / self.other

    @property
    def advantage(self) -> float:
        """How many times better than the other RaftKV is."""
        return self.ratio if self.unit == RATE else 1 / self.ratio


Sections = Mapping[str, Sequence[Result]]


def format_spread(rounds: Sequence[float]) -> str:
    """Return the median, with the lowest and the highest figure."""
    return f"{statistics.median(rounds):.2f} ({min(rounds):.2f} to {max(rounds):.2f})"


def format_table(sections: Sections) -> str:
    """Return Markdown, with columns that line up on a terminal too."""
    rows = [["work", "RaftKV", "compared with", "ratio", "range of the rounds", "p99, ms", "ratio to before"]]
    for title, results in sections.items():
        rows += [[f"**{title}**", *[""] * 6], *map(_cells, results)]
    is_filled = [any(column[1:]) for column in zip(*rows, strict=True)]
    rows = [list(itertools.compress(row, is_filled)) for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join("| " + " | ".join(map(str.ljust, row, widths)) + " |" for row in rows)


def _cells(result: Result) -> list[str]:
    def figure(value: float) -> str:
        return (f"{value:,.0f}" if value >= 100 else f"{value:.3g}") + result.unit

    return [
        result.title,
        figure(result.own),
        f"{result.other_name}: {figure(result.other)}",
        f"{result.ratio:.2f}",
        f"{min(result.ratios):.2f} to {max(result.ratios):.2f}" if result.ratios else "",
        "{:.1f} and {:.1f}".format(*result.p99_ms) if result.p99_ms else "",
        format_spread(result.gains) if result.gains else "",
    ]


def draw_chart(sections: Sections) -> str:
    """Return an SVG with a bar for each ratio, on a logarithmic scale. It points right if RaftKV is ahead."""
    right = 2 * _MIDDLE - _LEFT
    parts = [
        f'<text x="{_MIDDLE - 8}" y="14" text-anchor="end">← behind</text>',
        f'<text x="{_MIDDLE + 8}" y="14">ahead →</text>',
        '<text x="8" y="14">Ratios of the table</text>',
    ]
    top = _LINE
    for title, results in sections.items():
        parts.append(f'<text x="8" y="{top + _LINE + 8}" font-weight="bold">{escape(title)}</text>')
        top += 2 * _LINE
        parts.append(f'<path d="M{_MIDDLE} {top - 3}v{len(results) * _LINE + 2}" stroke="black"/>')
        for result in results:
            end = _place(result.advantage)
            colour = "#d08030" if result.advantage < 1 else "#2a7ab0"
            parts += [
                f'<text x="{_LEFT - 8}" y="{top + 11}" text-anchor="end">{escape(result.title)}</text>',
                f'<path d="M{_MIDDLE} {top + 7}H{end}" stroke="{colour}" stroke-width="13"/>',
                f'<text x="{right + 44}" y="{top + 11}" text-anchor="end">{result.ratio:.2f}</text>',
            ]
            top += _LINE
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{right + 52}" height="{top + 8}" font-family="sans-serif" '
        'font-size="12">\n<rect width="100%" height="100%" fill="white"/>\n' + "\n".join(parts) + "\n</svg>\n"
    )


def _place(advantage: float) -> int:
    return _MIDDLE + round(_DOUBLING * max(-_DOUBLINGS_MAX, min(log2(advantage), _DOUBLINGS_MAX)))
