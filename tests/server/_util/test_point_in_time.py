"""A look-up by time survives records that a wrong clock has dated."""

from bisect import bisect_right
from itertools import accumulate
from random import Random

import pytest

from raftkv_server._util.point_in_time import find_point_in_time

YEAR_S = 365 * 86_400


def find(times_s, requested_s, now_s=10_000):
    return find_point_in_time(enumerate(each * 1_000 for each in times_s), requested_s * 1_000, now_s * 1_000)


@pytest.mark.parametrize(
    ("times_s", "requested_s", "expected"),
    [
        pytest.param([], 15, None, id="no records"),
        pytest.param([10, 20, 30, 0, 50], 15, (0, False), id="before a record of 1970"),
        pytest.param([10, 20, 30, 0, 50], 40, (2, True), id="around a record of 1970"),
        pytest.param([10, 20, 30, 0, 50], 50, (4, False), id="after a record of 1970"),
        pytest.param([10, 20, 30, 0, 50], 5, None, id="before all correct records"),
        pytest.param([10, 20, 0, 1, 2, 3], 15, (0, False), id="clock is still behind"),
        pytest.param([YEAR_S, 20, 30], 35, (2, False), id="first record is in the future"),
        pytest.param([10, YEAR_S, YEAR_S, 40], 45, (3, False), id="after future records"),
        pytest.param([10, 900, 910, 40, 50], 45, (3, True), id="after a jump whose date has passed"),
        pytest.param([10, 900, 30, 40], 950, (3, True), id="idle after an outlier"),
        pytest.param([10, 20, 30, 5, 15, 25, 35], 27, (1, True), id="time occurs twice"),
        pytest.param([10, 900, 910, 500, 930], 600, (0, True), id="outlier inside an idle period"),
        pytest.param([10, 20, 19], 25, (2, False), id="ordinary skew"),
    ],
)
def test_time_lookup_is_marked_ambiguous_if_nearby_timestamps_are_out_of_order(times_s, requested_s, expected):
    """The result is a position, and whether it is ambiguous."""
    assert find(times_s, requested_s) == expected


def true_times(random, gaps_s):
    return list(accumulate(random.choices(gaps_s, k=24), initial=50 * YEAR_S))


def test_lookup_returns_the_last_record_at_or_before_the_requested_time():
    """Long idle periods and equal times make nothing ambiguous."""
    random = Random(1)
    for _ in range(40):
        times_s = true_times(random, [0, 1, 10, YEAR_S])
        for requested_s in [*times_s, *(each + 5 for each in times_s)]:
            assert find(times_s, requested_s, 99 * YEAR_S) == (bisect_right(times_s, requested_s) - 1, False)


def test_lookup_finds_correctly_dated_records_despite_large_clock_jumps():
    """The clock is wrong three times, in either direction, for up to four records in a row."""
    random = Random(2)
    for _ in range(150):
        times_s = true_times(random, [5, 10, 3_600, 86_400])
        recorded_s = list(times_s)
        for first in random.sample(range(1, 21), 3):
            offset_s = random.choice([-1, 1]) * random.randrange(1, 50) * YEAR_S
            for index in range(first, first + random.randint(1, 4)):
                recorded_s[index] = times_s[index] + offset_s
        for index, time_s in enumerate(times_s):
            if recorded_s[index] == time_s:
                assert find(recorded_s, time_s + 1, times_s[-1] + 1).position == index, recorded_s


def test_lookup_after_clock_jumps_never_returns_later_data_unless_marked_ambiguous():
    """At the time of a correctly dated record, a result that is not ambiguous is no later than that record."""
    random = Random(3)
    for _ in range(200):
        times_s = true_times(random, [10, 20, 600, 86_400])
        recorded_s, offset_s = [], 0
        for time_s in times_s:
            if random.random() < 0.3:
                offset_s = random.choice([-1, 0, 0, 1]) * random.choice([35, 3_605, 90_005, YEAR_S + 5])
            recorded_s.append(time_s + offset_s)
        for index, time_s in enumerate(times_s):
            if recorded_s[index] == time_s and (found := find(recorded_s, time_s, times_s[-1])):
                assert found.is_ambiguous or found.position <= index, recorded_s
