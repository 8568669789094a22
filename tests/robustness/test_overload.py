"""A run's report says when the machine was overloaded."""

from __future__ import annotations

from tests.robustness.overload import Period, Sample, describe_overload


def test_overload_is_reported_with_the_faults_that_it_met() -> None:
    """A single busy sample is none, and neither is a little work of other programs."""
    shares = [(0.9, 0.0), (0.1, 0.1), (0.6, 0.0), (0.0, 0.7), (0.1, 0.0)]
    samples = [Sample(100 + 2 * number, 102 + 2 * number, *share) for number, share in enumerate(shares)]
    periods = [Period("bridge", 100, 103), Period("kill all", 103, 109)]
    assert describe_overload(samples[:3], periods) == []
    assert describe_overload(samples, periods) == [
        "from 4 to 8 s, other programs took up to 60% of the processors, and disk or memory stalled up to 70% of the "
        "time; during: kill all"
    ]
