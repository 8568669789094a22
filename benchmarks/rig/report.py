"""Formats the results of `benchmarks.compare` as Markdown tables and as a chart."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from math import log2
from operator import attrgetter
from statistics import geometric_mean, median, quantiles
from typing import Final

from benchmarks.rig.costs import CPU_US, Sample

__all__ = [
    "Result",
    "draw_chart",
    "format_details",
    "format_markdown",
    "format_rate_ratio",
    "format_spread",
    "format_table",
]

INTERVAL_STARTS_MIN: Final = 5
"""With at least this many starts, a ratio gets a confidence interval instead of the range of its rounds."""
_RESAMPLES: Final = 2_000

_LEFT: Final = 370
_DOUBLING: Final = 64
"""Width of a factor of two in the chart."""
_DOUBLINGS_MAX: Final = 3
_MIDDLE: Final = _LEFT + _DOUBLINGS_MAX * _DOUBLING
_LINE: Final = 18


Metric = Callable[[Sample], float]
_RATE: Final[Metric] = attrgetter("rate")


@dataclass(frozen=True)
class Result:
    """All samples of one workload."""

    title: str
    starts: list[list[Sequence[Sample]]] = field(default_factory=list)
    """For each start and round: the candidate's sample, then the baseline's if it can run the workload."""

    def medians(self, metric: Metric) -> list[float]:
        """Return the candidate's median over all rounds, then the baseline's."""
        rounds = [samples for start in self.starts for samples in start]
        return [median(map(metric, samples)) for samples in zip(*rounds, strict=True)]

    def ratio(self, metric: Metric) -> tuple[float, float, float] | None:
        """Return candidate / baseline with its lower and upper bound, or None if the baseline lacks the metric."""
        if not any(self.medians(metric)[1:]):
            return None
        by_start = [[metric(candidate) / metric(baseline) for candidate, baseline in start] for start in self.starts]
        if len(by_start) < INTERVAL_STARTS_MIN:
            ratios = [ratio for start in by_start for ratio in start]
            return median(ratios), min(ratios), max(ratios)
        means = [geometric_mean(start) for start in by_start]  # the rounds of one start are not independent
        draw = random.Random(0).choices
        low, *_, high = quantiles([geometric_mean(draw(means, k=len(means))) for _ in range(_RESAMPLES)], n=40)
        return geometric_mean(means), low, high


def format_spread(rounds: Sequence[float]) -> str:
    """Return the median, with the lowest and the highest value."""
    return _format_bounds((median(rounds), min(rounds), max(rounds)))


def format_rate_ratio(result: Result) -> str:
    """Return the ratio of the rates, with its bounds."""
    return _format_bounds(result.ratio(_RATE))


def format_table(results: Sequence[Result], names: Sequence[str]) -> str:
    """Return the rates, latencies and CPU times. `names` are those of the candidate and the baseline."""
    rows = [["workload", f"rate per s: {' / '.join(names)}", "ratio of rates", "p99, ms", "ratio of CPU time"]]
    for result in results:
        cpu = _format_bounds(result.ratio(_select_cost(CPU_US)))
        rates, p99 = result.medians(_RATE), result.medians(attrgetter("p99_ms"))
        rows.append([result.title, _format_pair(rates), format_rate_ratio(result), _format_pair(p99), cpu])
    return format_markdown(rows)


def format_details(results: Sequence[Result], names: Sequence[str]) -> str:
    """Return a table with each cost of each workload."""
    rows = [["workload", "per operation", " / ".join(names)]]
    for result in results:
        for cost in sorted({cost for sample in result.starts[0][0] for cost in sample.costs}):
            rows.append([result.title, cost, _format_pair(result.medians(_select_cost(cost)))])
    return format_markdown(rows)


def _select_cost(name: str) -> Metric:
    return lambda sample: sample.costs.get(name, 0.0)


def _format_bounds(values: tuple[float, float, float] | None) -> str:
    return "{:.2f} ({:.2f} to {:.2f})".format(*values) if values else ""


def _format_pair(values: Sequence[float]) -> str:
    if not any(values):
        return ""
    return " / ".join(f"{value:,.0f}" if value >= 100 else f"{value:.3g}" for value in values)


def format_markdown(rows: Sequence[Sequence[str]]) -> str:
    """Return a table whose columns line up on a terminal too."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [rows[0], ["-" * width for width in widths], *rows[1:]]
    return "\n".join("| " + " | ".join(map(str.ljust, line, widths)) + " |" for line in lines)


def draw_chart(sections: Mapping[str, Sequence[Result]], baseline: str) -> str:
    """Return an SVG with a bar for each ratio of rates, on a logarithmic scale. Costs are not drawn."""
    right = 2 * _MIDDLE - _LEFT
    parts = [
        f'<text x="{_MIDDLE - 8}" y="14" text-anchor="end">← slower</text>',
        f'<text x="{_MIDDLE + 8}" y="14">faster →</text>',
        f'<text x="8" y="14">Rate, relative to {escape(baseline)}</text>',
    ]
    top = _LINE
    for title, results in sections.items():
        ratios = {result.title: bounds[0] for result in results if (bounds := result.ratio(_RATE))}
        parts.append(f'<text x="8" y="{top + _LINE + 8}" font-weight="bold">{escape(title)}</text>')
        top += 2 * _LINE
        parts.append(f'<path d="M{_MIDDLE} {top - 3}v{len(ratios) * _LINE + 2}" stroke="black"/>')
        for workload, ratio in ratios.items():
            end = _bar_end(ratio)
            colour = "#d08030" if ratio < 1 else "#2a7ab0"
            parts += [
                f'<text x="{_LEFT - 8}" y="{top + 11}" text-anchor="end">{escape(workload)}</text>',
                f'<path d="M{_MIDDLE} {top + 7}H{end}" stroke="{colour}" stroke-width="13"/>',
                f'<text x="{right + 44}" y="{top + 11}" text-anchor="end">{ratio:.2f}</text>',
            ]
            top += _LINE
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{right + 52}" height="{top + 8}" font-family="sans-serif" '
        'font-size="12">\n<rect width="100%" height="100%" fill="white"/>\n' + "\n".join(parts) + "\n</svg>\n"
    )


def _bar_end(ratio: float) -> int:
    return _MIDDLE + round(_DOUBLING * max(-_DOUBLINGS_MAX, min(log2(ratio), _DOUBLINGS_MAX)))
