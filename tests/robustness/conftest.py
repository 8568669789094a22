"""Options of long runs, and the reports of runs in the terminal's summary.

pytest tests/robustness --minutes 60        # nothing but faults of all kinds on one cluster, for an hour
pytest tests/robustness --kills 100         # nothing but kills: the leader, and all nodes after every fifth
pytest tests/robustness --damages 200       # nothing but damaged disks, on each engine
pytest tests/robustness --formations 60     # nothing but clusters that form under faults, on each engine
"""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from tests.robustness.damages import Tally
from tests.robustness.run import Outcome

REPORT = "report of a run"
MINUTES = "--minutes"
KILLS = "--kills"
DAMAGES = "--damages"
FORMATIONS = "--formations"
ALONE = {
    MINUTES: "test_invariants_hold_under_all_faults_combined",
    KILLS: "test_invariants_hold_under_repeated_kills",
    DAMAGES: "test_each_corruption_is_harmless_repaired_or_refused",
    FORMATIONS: "test_every_node_joins_once_the_faults_stop",
}
"""The only test that runs when the option is given."""
RECOVERY_S = 1800
"""Extra time for a long run: the last fault, three slow node starts, the final reads and the checker."""
KILL_S = 60
"""Time for one kill or damage and the recovery from it, on a slow machine."""


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("robustness")
    group.addoption(MINUTES, type=float, default=None, help="all faults at random for so long, and nothing else")
    group.addoption(KILLS, type=int, default=None, help="so many kills of who leads, and nothing else")
    group.addoption(DAMAGES, type=int, default=None, help="so many damages to a disk, and nothing else")
    group.addoption(
        FORMATIONS, type=int, default=None, help="so many clusters that form under faults, and nothing else"
    )
    group.addoption("--members", type=int, default=3, help="size of the cluster for --minutes")
    group.addoption("--observers", type=int, default=0, help="further members without a vote, for --minutes")
    group.addoption("--mixed", action="store_true", help="with --minutes, one member runs the last release")
    group.addoption("--seed", type=int, default=1, help="of all faults at random")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    wanted = {test for option, test in ALONE.items() if config.getoption(option) is not None}
    if not wanted:
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that a long run still reports
    chosen = [item for item in items if getattr(item, "originalname", None) in wanted]
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = chosen
    faults = (config.getoption(KILLS) or 0) + (config.getoption(DAMAGES) or 0)
    patience_s = (config.getoption(MINUTES) or 0) * 60 + faults * KILL_S + RECOVERY_S
    for item in chosen:
        item.add_marker(pytest.mark.timeout(patience_s), append=False)


@pytest.fixture
def report(
    record_property: Callable[[str, object], None], request: pytest.FixtureRequest
) -> Callable[[Outcome | Tally], None]:
    """Hands a run's report to the summary. After an interrupted run no other test begins."""

    def hand_over(outcome: Outcome | Tally) -> None:
        record_property(REPORT, str(outcome))
        if outcome.interrupted:
            request.session.shouldstop = "interrupted"

    return hand_over


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for each in [report for key in ("passed", "failed") for report in terminalreporter.stats.get(key, [])]:
        for name, text in each.user_properties:
            if name == REPORT and each.when == "call":
                terminalreporter.section(each.nodeid.partition("::")[2], sep="-")
                terminalreporter.write_line(text)
