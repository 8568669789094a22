"""Requests must not become more expensive unnoticed."""

from __future__ import annotations

import pytest

from benchmarks.budget import Cost, describe_changes, measure_costs, read_budget


@pytest.mark.needs("budget_python")
@pytest.mark.parametrize("engine", ["solo", pytest.param("pysyncobj", marks=pytest.mark.long)])
def test_put_and_get_stay_within_their_call_and_bytecode_budgets(engine: str) -> None:
    """A put and a get run within 2 % of the recorded calls and bytecodes; a saving must be recorded too."""
    budget, costs = read_budget(), measure_costs(engine)
    assert costs.keys() >= {title for title in budget if title.startswith(engine)}
    failures = [
        f"{title}: {cost}, but the budget is {budget[title]}\n{describe_changes(cost, budget[title])}"
        for title, cost in costs.items()
        if cost.exceeds(budget[title]) or budget[title].exceeds(cost)
    ]
    remedy = "If this is intended, run `python -m benchmarks.budget --record`, and give the reason in the commit."
    assert not failures, "\n".join([*failures, remedy])


@pytest.mark.parametrize(
    ("calls", "bytecodes", "exceeds"), [(102, 1020, False), (103, 1000, True), (100, 1021, True)]
)
def test_budget_tolerates_up_to_two_percent_growth(calls: int, bytecodes: int, exceeds: bool) -> None:
    """More than 2 % of growth in either calls or bytecodes exceeds the budget."""
    assert Cost(calls, {"put": bytecodes}).exceeds(Cost(100, {"put": 1000})) is exceeds


def test_budget_report_sorts_changed_functions_by_cost_increase() -> None:
    """The report names new, grown and removed functions, and omits unchanged ones."""
    budget = Cost(3, {"same": 5, "grown": 10, "removed": 7})
    cost = Cost(3, {"same": 5, "grown": 12, "new": 30})
    assert describe_changes(cost, budget).split() == ["+30.0", "new", "+2.0", "grown", "-7.0", "removed"]
