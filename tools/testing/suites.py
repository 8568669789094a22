"""A pytest plugin that chooses the tests of `make test` and `make check`.

    pytest                  the suite `quick`, which `make test` runs
    pytest --suite rest     what `make check` adds
    pytest --suite gate     both
    pytest --suite brief    both, and the long tests that depend on the version of Python
    pytest PATH, -k, -m     no suite: every test that these name, long ones too

Whole files belong to `quick` or to `rest`, so a run need not import the files of the other suite.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import pytest

__all__ = ["QUICK", "VERSION_SENSITIVE", "suite_of"]

ROOT: Final = Path(__file__).resolve().parents[2]

QUICK: Final[Mapping[str, Sequence[str]]] = {
    "the README's commands": ["tests/docs/test_examples.py"],
    "real clusters on both engines, under kills": ["tests/integration/test_plugin_matrix.py"],
    "hooks, registry and configuration": ["tests/core/registry", "tests/core/config"],
    "the contract of each plugin": [
        "plugins/*/tests/test_contract.py",
        "tests/server/cli/test_plugin_project.py",
    ],
    "Raft's rules for votes and commits": [
        "plugins/consensus_pysyncobj/tests/test_replication.py",
        "plugins/consensus_pysyncobj/tests/test_votes.py",
    ],
    "durable writes and safe retries": [
        "tests/server/wal/test_crashes.py",
        "tests/server/fsm/test_idempotency.py",
        "tests/server/fsm/test_sequence_numbers.py",
        "tests/server/node/writes/test_proposer.py",
    ],
    "self-repair": ["tests/server/node/test_damage.py", "tests/server/fsm/storage/test_scrub.py"],
    "the client, coordination and history": [
        "tests/client/test_client.py",
        "tests/client/test_locks.py",
        "tests/client/test_history.py",
        "tests/client/test_watch.py",
        "tests/server/node/writes/test_expirer.py",
    ],
    "a store inside a program": ["tests/ops/local/test_stores.py"],
    "integrations": ["tests/client/contrib"],
    "HTTP, etcd's protocol and the move from etcd": [
        "plugins/transport_http_falcon/tests/test_kv.py",
        "plugins/transport_http_falcon/tests/test_sizes.py",
        "plugins/transport_etcd/tests/test_keys.py",
        "plugins/transport_etcd/tests/test_transactions.py",
        "tests/server/fsm/test_moves.py",
    ],
    "users, rights and limits": ["tests/server/auth", "tests/server/rates", "tests/server/fsm/test_quotas.py"],
    "schemas": ["plugins/check_schema/tests/test_subprocess_client.py"],
    "backups": ["plugins/backup/tests/test_service.py"],
    "observers": ["tests/integration/test_observers.py"],
    "the console and the doctor": [
        "plugins/console/tests/test_plugin.py",
        "tests/client/test_wrong_url_diagnosis.py",
    ],
    "init, deploy and the chart's Jobs": [
        "tests/ops/init/test_init.py",
        "tests/ops/deploy/test_rollout.py",
        "tests/ops/chart/test_rollout.py",
    ],
}
"""The test paths of the suite `quick`, by the feature that they cover. All other files belong to `rest`."""

VERSION_SENSITIVE: Final[Mapping[str, Sequence[str]]] = {
    "asyncio's cancellation and timeouts, frames, typing": ["tests/client", "tests/released/usage"],
    "eager tasks, and asyncio's transports and TLS": [
        "plugins/transport_http_falcon",
        "plugins/transport_etcd",
        "tests/server/frontend",
        "tests/server/reads",
        "tests/integration/test_encryption.py",
    ],
    "forks, signals and the interpreter's exit": ["tests/server/process", "tests/ops/local", "tests/ops/up"],
    "tomllib, importlib, and the syntax of examples": ["tests/core", "tests/server/cli", "tests/docs"],
}
"""The paths whose long tests belong to the suite `brief`, by what differs between versions of Python."""

_SENSITIVE_PATHS: Final = {ROOT / path for paths in VERSION_SENSITIVE.values() for path in paths}
_QUICK_PATHS: Final = {path for patterns in QUICK.values() for pattern in patterns for path in ROOT.glob(pattern)}
_SLOWEST: Final = {ROOT / "tests/integration", ROOT / "tests/robustness"}
_LEFT_OUT: Final = {
    "quick": "`make check` also runs the other files, and `make matrix` the long tests",
    "rest": "`make test` runs the other files, and `make matrix` the long tests",
    "gate": "`make matrix` also runs the long tests",
    "brief": "`make matrix` runs the other long tests on the newest Python",
}


def suite_of(file: Path) -> str:
    """Return `quick` or `rest` for the absolute path of a test file."""
    return "rest" if _QUICK_PATHS.isdisjoint([file, *file.parents]) else "quick"


def pytest_addoption(parser: pytest.Parser) -> None:
    about = (
        "quick: as `make test`; rest: what `make check` adds; gate: both; brief: also version-sensitive long tests. "
        "Default without a path, -k or -m: quick"
    )
    parser.addoption("--suite", choices=list(_LEFT_OUT), help=about)


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Set the options of the suite, before xdist and Hypothesis read them. The user's own options stay."""
    option = config.option
    if option.suite is None and not _names_tests(config):
        option.suite = "quick"
    if option.suite is None:
        return
    option.hypothesis_profile = option.hypothesis_profile or "short"
    if _may_start_workers(config):
        option.numprocesses, option.dist = "auto", "worksteal"


def _names_tests(config: pytest.Config) -> bool:
    has_paths = config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    return bool(has_paths or config.option.keyword or config.option.markexpr or _repeats_failures(config))


def _repeats_failures(config: pytest.Config) -> bool:
    """Whether `--last-failed` has tests to repeat. Without any, pytest would run every test."""
    if not config.getoption("lf", False):
        return False
    failures = config.rootpath / str(config.getini("cache_dir")) / "v/cache/lastfailed"
    return failures.exists() and failures.read_text() != "{}"


def _may_start_workers(config: pytest.Config) -> bool:
    option = config.option
    if not config.pluginmanager.has_plugin("xdist") or hasattr(config, "workerinput"):
        return False
    needs_terminal = option.usepdb or option.trace or option.capture == "no"
    return option.numprocesses is None and not needs_terminal


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    suite = config.option.suite
    if suite in ("quick", "rest") and collection_path.match("test_*.py") and suite_of(collection_path) != suite:
        return True
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests in a class's `long_tests`, as an inherited test cannot be decorated."""
    if item.name in getattr(getattr(item, "cls", None), "long_tests", ()):
        item.add_marker("long")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """If a suite is selected, deselect the other tests, unless their full id is an argument.

    Real clusters run first. They mostly wait, and at the end the other workers would be idle.
    """
    if suite := config.option.suite:
        left_out = {item for item in items if not _belongs_to(suite, item) and item.nodeid not in config.args}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
        items.sort(key=lambda item: item.path.parent not in _SLOWEST)


def _belongs_to(suite: str, item: pytest.Item) -> bool:
    if suite == "brief" and _SENSITIVE_PATHS.intersection([item.path, *item.path.parents]):
        return item.get_closest_marker("install") is None
    return _is_ordinary(item)


def _is_ordinary(item: pytest.Item) -> bool:
    return not any(mark.name in ("long", "install") for mark in item.iter_markers())


def pytest_report_collectionfinish(config: pytest.Config, items: Sequence[pytest.Item]) -> list[str]:
    """Warn before a run that may take hours, such as `pytest tests`."""
    count = sum(not _is_ordinary(item) for item in items)
    return (
        [f"long tests among them: {count}; --suite gate leaves these out"]
        if count and not config.option.suite
        else []
    )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if suite := config.option.suite:
        terminalreporter.write_line(f"This was the suite '{suite}'. {_LEFT_OUT[suite]}.")
