"""The table and the chart of `benchmarks.compare` report ratios correctly."""

from __future__ import annotations

import re

from benchmarks.rig.costs import CPU_US, Sample
from benchmarks.rig.report import Result, draw_chart, format_table


def pair(rate, cpu_us=10):
    return Sample(rate, 0, {CPU_US: cpu_us}), Sample(1_000 if rate else 0, 0, {CPU_US: 10})


def read_rows(results):
    lines = format_table(results, ["RaftKV", "etcd"]).splitlines()[2:]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]


RESULTS = [
    Result("quick", [[pair(2_000), pair(2_500), pair(1_750)]]),
    Result("slow", [[pair(500, cpu_us=20)]]),
    Result("idle", [[pair(0, cpu_us=40)]]),
    Result("no baseline", [[pair(300)[:1]]]),
]


def test_report_row_shows_both_rates_and_their_ratio():
    """Rates and CPU times have separate columns, and a ratio has the range of its rounds."""
    assert read_rows(RESULTS) == [
        ["quick", "2,000 / 1,000", "2.00 (1.75 to 2.50)", "", "1.00 (1.00 to 1.00)"],
        ["slow", "500 / 1,000", "0.50 (0.50 to 0.50)", "", "2.00 (2.00 to 2.00)"],
        ["idle", "", "", "", "4.00 (4.00 to 4.00)"],
        ["no baseline", "300", "", "", ""],
    ]


def test_confidence_interval_ignores_variance_between_rounds_of_the_same_server_start():
    """Rounds that scatter within a start do not widen the interval if all starts agree."""
    assert read_rows([Result("put", 5 * [[pair(1_000), pair(4_000)]])])[0][2] == "2.00 (2.00 to 2.00)"


def test_chart_draws_higher_rates_to_the_right_and_lower_rates_to_the_left():
    """A lower rate points left, and a row without a ratio of rates has no bar."""
    chart = draw_chart({"one node": RESULTS}, "etcd")
    lengths = [int(end) - int(start) for start, end in re.findall(r'd="M(\d+) \d+H(\d+)"', chart)]
    assert [length / abs(lengths[0]) for length in lengths] == [1, -1]
