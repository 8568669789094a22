"""Damage to one member's disk never makes the cluster lie or stop."""

import pytest

from tests.robustness.conftest import DAMAGES
from tests.robustness.damages import CYCLE, soak

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]


@pytest.mark.parametrize("storage", ["lmdb", "memory"])
@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_each_corruption_is_harmless_repaired_or_refused(tmp_path, engine, storage, request, report):
    """Each damage is harmless, mended, or refused with a remedy that works. No acknowledged write is lost, and no
    wrong value is served."""
    first, count = request.config.getoption("--seed", 1), request.config.getoption(DAMAGES, None) or len(CYCLE)
    middle = first + count - count // 4  # `memory` has fewer files, and reads them only at its start
    tally = soak(
        tmp_path, engine, storage, range(first, middle) if storage == "lmdb" else range(middle, first + count)
    )
    report(tally)
    assert tally.failures == []
    assert not tally.interrupted
