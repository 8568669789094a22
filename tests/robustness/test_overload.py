"""A run's report says when the machine was overloaded."""

from __future__ import annotations

from tests.robustness.overload import Period, Sample, Ticks, describe_overload, ticks_between, was_overloaded


def test_overload_report_names_the_faults_injected_during_the_overload() -> None:
    """A single busy sample is no overload, and neither is a little work by other programs."""
    shares = [(0.9, 0.0), (0.1, 0.1), (0.6, 0.0), (0.0, 0.7), (0.1, 0.0)]
    samples = [Sample(100 + 2 * number, 102 + 2 * number, *share) for number, share in enumerate(shares)]
    periods = [Period("bridge", 100, 103), Period("kill all", 103, 109)]
    assert describe_overload(samples[:3], periods) == []
    assert describe_overload(samples, periods) == [
        "from 4 to 8 s, other programs took up to 60% of the processors, and disk or memory stalled up to 70% of the "
        "time; during: kill all"
    ]
    assert [was_overloaded(samples, period) for period in periods] == [False, True]


def test_cpu_time_of_an_exited_child_process_is_counted_once() -> None:
    """The time of a child that has ended counts once, and an orphan takes none away."""
    before = {1: Ticks(10, 0), 2: Ticks(500, 0)}
    assert ticks_between(before, {1: Ticks(20, 570)}) == 80
    assert ticks_between(before, {1: Ticks(20, 0)}) == 10
