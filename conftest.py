"""Rules for every test of the repository, in the core and in the plugins.

- Without a path or a name, pytest runs the quick suite (tools/testing/suites.py).
- A skip without one of the permitted reasons fails the run. So does an expected failure: repair or remove the test.
- Tests must leave no process behind.
- Signals have their default actions, even if a background shell or nohup had them ignored.
- Random examples are the same in each run, so that a failure comes from the change. `--hypothesis-profile=long` draws
  new and more examples; `short` draws fewer for the gate, and does not shrink a failure.
- With TEST_REPORT=FILE, the results and the reasons for skips are written there for `make test`.
"""

from __future__ import annotations

import fcntl
import gc
import json
import os
import signal
import sys
import tempfile
import uuid
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest

try:
    import psutil
    from hypothesis import HealthCheck, Phase, settings

    from raftkv_core.registry.loading import PluginEntryPoint, installed_entry_points, load_entry_point
    from raftkv_core.registry.single_file_plugins import files_in_environment
    from tools.testing.needs import MACHINE, missing

    metadata.distribution("raftkv")
except ModuleNotFoundError as error:
    sys.exit(f"error: the tests need {error.name}, which {sys.executable} lacks. Run: make dev && .venv/bin/pytest")

gc.set_threshold(50_000)  # with the default, garbage collection takes a third of the time to collect the tests

settings.register_profile(
    "patient", deadline=None, derandomize=True, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile(
    "short", settings.get_profile("patient"), max_examples=10, phases=[Phase.explicit, Phase.generate]
)
settings.register_profile("long", max_examples=1_500, deadline=None, print_blob=True)
settings.load_profile("patient")  # unless --hypothesis-profile says otherwise

pytest_plugins = ["pytester", "raftkv_testing.plugin", "tests.support.syncs", "tools.testing.suites"]

WORKERS_MAX = 4
SESSION_VARIABLE = "TEST_SESSION"
"""Set in the environment of every process that a test starts, so that forgotten ones are found."""
LEAK_GRACE_S = float(os.environ.get("TEST_LEAK_GRACE_S", "20"))
OUTPUT_NAME = "output.log"
"""File below the test's folder with the output of a node."""
OUTPUT_LINES = 30
MESSAGE_CHARACTERS = 2_000


def pytest_configure(config: pytest.Config) -> None:
    for number, default in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
        if signal.getsignal(number) is signal.SIG_IGN:  # child processes would inherit that
            signal.signal(number, default)
    for variable in ("PIP_BUILD_CONSTRAINT", "UV_BUILD_CONSTRAINT"):  # relative paths: see tox.ini
        if (constraints := Path(os.environ.get(variable, ""))).is_file():
            os.environ[variable] = constraints.resolve().as_uri()
    for marker in (
        "long: above the threshold of tools/testing/cpu_times.py; `make matrix` runs it, `make check` does not",
        "install: installs or drives outside programs, in a tox environment of its own",
        "needs(*names): skipped on a machine that lacks one of these, see tools/testing/needs.py",
        "sidecar: build the Go program first; not needed if the test's id contains 'sidecar'",
    ):
        config.addinivalue_line("markers", marker)
    config.pluginmanager.register(Policy(config), "raftkv-policy")
    if config.option.hypothesis_profile == "short":
        _keep_hypothesis_from_reading_source(config)


def _keep_hypothesis_from_reading_source(config: pytest.Config) -> None:
    """Hypothesis draws constants from all imported modules. Parsing them costs each worker seconds, and makes the
    examples depend on the tests that it ran before. There is no setting for it; this fails if the function goes."""
    patch = pytest.MonkeyPatch()
    patch.setattr("hypothesis.internal.conjecture.providers.is_local_module_file", lambda _path: False)
    config.add_cleanup(patch.undo)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests in a class's `long_tests`, as an inherited test cannot be decorated."""
    if item.name in getattr(getattr(item, "cls", None), "long_tests", ()):
        item.add_marker("long")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker at a time collect a module, so that only the first rewrites and compiles it."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_finish() -> None:
    """Spare each later garbage collection the thousands of collected tests."""
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    """Build the sidecar's program if a test needs it. Here that shows its progress, and counts for no timeout."""
    if any(map(_needs_sidecar, session.items)) and not session.config.option.collectonly:
        with suppress(RuntimeError):  # the set-up of each such test raises it again
            missing("sidecar")
    return (yield)


def _needs_sidecar(item: pytest.Item) -> bool:
    return "sidecar" in item.nodeid or item.get_closest_marker("sidecar") is not None


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Use a worker more than there are cores, as many tests wait. Each one must collect all tests."""
    return min(WORKERS_MAX, 1 + len(os.sched_getaffinity(0)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the last output of the test's nodes to its failure, as the folder is removed afterwards."""
    report = yield
    folder = getattr(item, "funcargs", {}).get("tmp_path")
    if report.failed and folder is not None:
        for output in sorted(folder.rglob(OUTPUT_NAME)):
            lines = output.read_text(errors="replace").splitlines()[-OUTPUT_LINES:]
            report.sections.append((f"end of {output.relative_to(folder)}", "\n".join(lines)))
    return report


@pytest.fixture(scope="session", autouse=True)
def sockets_of_killed_nodes() -> Iterator[None]:
    """Put the nodes' sockets in a folder that is removed after the session, as a killed node cannot remove its
    own."""
    with tempfile.TemporaryDirectory(prefix="raftkv-") as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_RUNTIME_DIR", folder)
        yield


@pytest.fixture(scope="session", autouse=True)
def patient_listeners() -> Iterator[None]:
    """Let transports in this process take writes from a connection, however long a slow machine kept it waiting."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftkv_server.frontend.accepting.PAUSE_MIN_S", float("inf"))
        yield


@pytest.fixture(scope="session", autouse=True)
def plugins_found_once() -> Iterator[None]:
    """Find and register the installed plugins once, and not for each node and command in this process. A test that
    changes where plugins come from gets a new search."""

    def sources() -> object:
        return [*sys.path], metadata.entry_points, files_in_environment()

    usual, installed, load_once = sources(), installed_entry_points(), cache(load_entry_point)

    def find() -> list[PluginEntryPoint]:
        return installed if sources() == usual else installed_entry_points()

    def load(entry: PluginEntryPoint) -> object:
        return load_once(entry) if any(entry is each for each in installed) else load_entry_point(entry)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftkv_core.registry.installed_entry_points", find)
        patch.setattr("raftkv_core.registry.load_entry_point", load)
        yield


def pytest_runtest_setup(item: pytest.Item) -> None:
    if _needs_sidecar(item) and (reason := missing("sidecar")):
        pytest.skip(reason)
    for mark in item.iter_markers("needs"):
        for name in mark.args:
            if reason := missing(name):
                pytest.skip(reason)


class Policy:
    """Collects the session's results, judges them at the end, and reports them.

    With xdist, each worker has its own instance and sends the controller the results that only a worker sees.
    """

    def __init__(self, config: pytest.Config) -> None:
        self.config = config
        self.outcomes: Counter[str] = Counter()
        self.skips: Counter[str] = Counter()
        self.faults: list[str] = []
        self.failures: dict[str, str] = {}
        """Reason for each failed test, with the last output of its nodes."""
        self.ran: set[str] = set()
        self.deselected: set[str] = set()
        self.session_id = uuid.uuid4().hex
        if self.is_worker or not self.has_workers:
            os.environ[SESSION_VARIABLE] = self.session_id

    @property
    def is_worker(self) -> bool:
        return hasattr(self.config, "workerinput")

    @property
    def has_workers(self) -> bool:
        return bool(self.config.getoption("numprocesses", None)) and not self.is_worker

    def pytest_deselected(self, items: Sequence[pytest.Item]) -> None:
        self.deselected.update(item.nodeid for item in items)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.outcomes["failed"] += 1
        elif report.skipped:
            self._skipped(report.nodeid, report.longrepr)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "wasxfail"):
            self.faults.append(f"{report.nodeid}: an expected failure; repair it or remove the test")
        elif report.failed:
            self.outcomes["failed"] += 1
            self.failures[report.nodeid] = _why(report)
            if not self.is_worker:  # at once, as the run may end minutes later
                writer = self.config.get_terminal_writer()
                writer.write(f"\nFAILED {report.nodeid}: {_message(report)}\n", flush=True)
        elif report.skipped:
            self._skipped(report.nodeid, report.longrepr)
        elif report.when == "call":
            self.outcomes["passed"] += 1
        self.ran.add(report.nodeid)

    def _skipped(self, nodeid: str, longrepr: Any) -> None:
        reason = (longrepr[2] if isinstance(longrepr, tuple) else str(longrepr)).removeprefix("Skipped: ")
        self.outcomes["skipped"] += 1
        self.skips[reason] += 1
        if reason not in {need.reason for need in MACHINE.values()}:
            self.faults.append(
                f"{nodeid}: skipped, but '{reason}' is not a permitted reason (tools/testing/needs.py)"
            )

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        sent = getattr(node, "workeroutput", {})
        self.faults += sent.get("faults", [])
        self.deselected.update(sent.get("deselected", []))

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.is_worker:
            self.config.workeroutput["faults"] = list(self._left_behind())  # type: ignore[attr-defined]
            self.config.workeroutput["deselected"] = sorted(self.deselected)  # type: ignore[attr-defined]
            return
        if not self.has_workers:
            self.faults += self._left_behind()
        self.outcomes["failed"] += len(self.faults)
        if self.faults and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
        if path := os.environ.get("TEST_REPORT"):
            report = {
                **{name: self.outcomes[name] for name in ("passed", "failed", "skipped")},
                "skips": dict(self.skips),
                "failures": {**self.failures, **dict.fromkeys(self.faults, "not permitted")},
                "ran": sorted(self.ran),
                "deselected": sorted(self.deselected),
            }
            Path(path).write_text(json.dumps(report))

    def _left_behind(self) -> Iterator[str]:
        """Kill the processes that this process's tests left running, and yield a message for each."""
        found = [p for p in psutil.process_iter() if p.pid != os.getpid() and self._is_ours(p)]
        _gone, alive = psutil.wait_procs(found, timeout=LEAK_GRACE_S)
        for process in alive:
            try:
                command = " ".join(process.cmdline())
                process.kill()
            except psutil.NoSuchProcess:
                continue
            yield f"left running by a test: process {process.pid}, {command[:300]}"

    def _is_ours(self, process: psutil.Process) -> bool:
        try:
            ours = process.environ().get(SESSION_VARIABLE) == self.session_id
            return ours and "multiprocessing.resource_tracker" not in " ".join(process.cmdline())
        except psutil.Error:
            return False

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.faults:
            terminalreporter.section("not permitted", sep="=", red=True)
            for fault in self.faults:
                terminalreporter.write_line(fault, red=True)


def _why(report: pytest.TestReport) -> str:
    """Return the exception's message and the last output of the nodes."""
    parts = [_message(report)]
    parts += [f"{title}\n{text}" for title, text in report.sections if title.startswith("end of ")]
    return "\n".join(parts)


def _message(report: pytest.TestReport) -> str:
    crash = getattr(report.longrepr, "reprcrash", None)
    message = report.longreprtext if crash is None else f"{crash.path}:{crash.lineno}: {crash.message}"
    return message[:MESSAGE_CHARACTERS]
