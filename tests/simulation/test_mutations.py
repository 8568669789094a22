"""The simulation finds each planted bug within a given number of seeds."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tests.simulation.mutations import MUTATIONS, mutated
from tests.simulation.world import run_seed

pytestmark = pytest.mark.timeout(900)
QUICK_SEEDS = 10
CLIENTS_COST = 3
"""A seed with clients that hold locks, abandon writes or fill quotas takes this many times as long."""
SLOW = (
    *("acks-of-any-term", "lost-tail", "vote-after-restart", "always-quiet", "late-streams", "quiet-cancelled"),
    *("trim-beyond-durable", "early-verdict", "seen-through", "newest-record", "missed-delete"),
)
"""Bugs that take long to find. Similar ones are found quickly."""


def is_quick(name: str) -> bool:
    bug = MUTATIONS[name]
    cost = bug.seeds * (CLIENTS_COST if bug.conditions.keys() & {"holders", "writers", "tenants"} else 1)
    return name not in SLOW and cost <= QUICK_SEEDS


def cases(names: Iterable[str]):
    return [pytest.param(name, marks=[] if is_quick(name) else [pytest.mark.long]) for name in names]


CONTROLS = {
    str(MUTATIONS[name].conditions): name for name in sorted(MUTATIONS, key=is_quick) if MUTATIONS[name].conditions
}
"""One bug for each set of conditions. A quick bug is preferred, so that its control run is in the gate too."""


@pytest.mark.parametrize("name", cases(MUTATIONS))
def test_simulation_detects_each_injected_bug(name: str) -> None:
    """Each bug is found within the number of seeds that it states."""
    with mutated(name) as bug:
        assert bug is not None
        noticed = (run_seed(seed, conditions=bug.conditions).complaint for seed in range(bug.seeds))
        assert any(noticed), f"{bug.what}: nothing was noticed in {bug.seeds} seeds"


@pytest.mark.parametrize("name", cases(CONTROLS.values()))
def test_no_violation_is_reported_without_a_planted_bug(name: str) -> None:
    """Each bug's conditions alone cause no complaint, so a complaint is due to the bug."""
    conditions = MUTATIONS[name].conditions
    result = run_seed(1, conditions=conditions)
    assert not result.complaint, f"{dict(conditions)}: {result.complaint}"
