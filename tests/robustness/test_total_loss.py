"""A cluster that is destroyed at a random moment comes back from its backups."""

import pytest

from tests.robustness.conftest import REPORT

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]


@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_restore_after_total_loss_matches_the_model(tmp_path, engine, request, record_property):
    """After kills of the leader and then of everything, the restored keys and names are the model's at the backup's
    revision. That has all that the status called saved, and all that was acknowledged before the backup's time."""
    from tests.robustness.total_loss import Proof  # needs the plugin's libraries

    lines = []
    Proof(tmp_path, engine, request.config.getoption("--seed", 1), lines.append).run(rounds=2)
    record_property(REPORT, "\n".join(lines))
