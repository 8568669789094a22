"""The simulation finds each planted bug within a given number of seeds."""

from __future__ import annotations

import pytest

from tests.simulation.mutations import MUTATIONS, Mutation, mutated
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


def case(name: str, bug: Mutation):
    cost = bug.seeds * (CLIENTS_COST if bug.conditions.keys() & {"holders", "writers", "tenants"} else 1)
    return pytest.param(name, marks=[pytest.mark.long] if name in SLOW or cost > QUICK_SEEDS else [])


@pytest.mark.parametrize("name", [case(name, bug) for name, bug in MUTATIONS.items()])
def test_a_planted_bug_is_noticed(name: str) -> None:
    """Each bug is found within the number of seeds that it states."""
    with mutated(name) as bug:
        assert bug is not None
        noticed = (run_seed(seed, conditions=bug.conditions).complaint for seed in range(bug.seeds))
        assert any(noticed), f"{bug.what}: nothing was noticed in {bug.seeds} seeds"


@pytest.mark.long
def test_without_a_planted_bug_nothing_is_noticed() -> None:
    """Each bug's conditions alone cause no complaint, so a complaint is due to the bug."""
    for conditions in {str(bug.conditions): bug.conditions for bug in MUTATIONS.values() if bug.conditions}.values():
        result = run_seed(1, conditions=conditions)
        assert not result.complaint, f"{dict(conditions)}: {result.complaint}"
