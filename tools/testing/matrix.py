"""Run environments of tox.ini on the interpreters of this machine: `make test`, `make check` and `make matrix`.

tox skips missing interpreters and still succeeds. This fails if an interpreter that it uses ran no test.

    python -m tools.testing.matrix [ENVIRONMENT...]     the quick suite, or the given environments
    python -m tools.testing.matrix --gate               the quick suite, as the first half of the gate
    python -m tools.testing.matrix --rest               the rest of the gate
    python -m tools.testing.matrix --all                the whole matrix

The quick suite alone uses the newest Python that the machine has. If Go or its modules cannot be downloaded, it skips
the tests that need the sidecar. Every other run requires the sidecar.

The gate decides whether a change is accepted. The newest Python runs the suites `quick` and `rest` of suites.py. The
oldest starts a node, writes and restarts (`mid`); versions between the two rarely fail alone. If the machine has
micromamba or conda but lacks the newest supported Python, the gate fetches it: conda-forge's build is optimised, and
so faster than pyenv's. The generated code is checked on the oldest Python (`protocol`), because the pinned protocol
compiler has no wheels for the newest.

The matrix runs everything, before a release. The newest Python runs all tests (`full`), the oldest the gate's and
the version-sensitive long ones (`brief`), and the others start a node (`mid`). A supported Python that the machine
lacks comes from conda-forge, for the matrix and for an environment that is named. The matrix skips the environments
that have passed on this commit; delete .tox/passed to run them again.

The last line has the totals of all environments: `N passed, N failed, N skipped`. A check without tests of its own
(lint, types, docs) counts as one, and so does an environment that could not start.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType
from typing import Literal

from tools import sidecar
from tools.go.programs import FETCHED_BIN, DownloadError
from tools.progress import over_progress, show_progress
from tools.testing.interpreters import (
    SUPPORTED,
    Interpreter,
    dotted,
    fetch_interpreter,
    find_conda,
    find_interpreters,
    this_interpreter,
)
from tools.testing.matrix_report import Result, prefix_of, print_summary, read_result, summary_faults
from tools.testing.passed import Passed

ROOT = Path(__file__).resolve().parents[2]
WORK = ROOT / ".tox"
REPORTS = WORK / "reports"
CHECKS = (
    *("hosts", "robustness", "kubelet", "kubernetes", "etcd", "console", "systems", "example", "races"),
    *(f"{storage}-{engine}" for storage in ("lmdb", "memory") for engine in ("solo", "pysyncobj", "sidecar")),
    *("go", "install", "lowest", "newest", "types", "docs", "lint"),
)
"""The matrix's environments that name no Python version.

The slowest come first, so that none runs alone at the end.
"""
GATE_CHECKS = ("go", "types", "lint")
SHORT_SUITES = ("quick", "rest", "gate", "mid", "protocol")
WITHOUT_PROJECT = ("go", "lint")
"""Checks that install nothing from this tree, so they can run while the other environments are made."""
ENVIRONMENT_TIMEOUT_S = 7200.0
PROTOC_PYTHON_MAX = (3, 14)
"""The newest Python for which the dependency group `protocol` installs the compiler."""

Scope = Literal["quick", "gate", "rest", "all"]


def plan(interpreters: Sequence[Interpreter], scope: Scope) -> list[str]:
    """Return the environments to run, in their order. `interpreters` are those of this machine, oldest first."""
    *older, newest = (prefix_of(each.version) for each in interpreters)
    oldest, between = older[:1], older[1:]
    protocol = f"{prefix_of(interpreters[0].version)}protocol"
    if scope in ("quick", "gate"):
        return [f"{newest}quick"]
    if scope == "rest":
        return [f"{newest}rest", *(f"{each}mid" for each in oldest), protocol, *GATE_CHECKS]
    return [
        *CHECKS,
        protocol,
        *(f"{each}brief" for each in oldest),
        *(f"{each}mid" for each in between),
        f"{newest}full",
    ]


def uses(environments: Iterable[str], version: tuple[int, int]) -> bool:
    """Whether one of the environments names this version of Python."""
    return any(name.startswith(prefix_of(version)) for name in environments)


def gather_interpreters(scope: Scope, chosen: Sequence[str]) -> list[Interpreter]:
    """Return the interpreters for a run, oldest first. Fetches those that the run needs and the machine lacks."""
    present = {each.version: each for each in find_interpreters(os.environ)}
    if not present:
        own = this_interpreter()
        present[own.version] = own
    needed = {version for version in SUPPORTED if scope == "all" or uses(chosen, version)}
    if scope in ("gate", "rest") and find_conda(os.environ):
        needed.add(SUPPORTED[-1])
    if scope == "rest" and min(present) > PROTOC_PYTHON_MAX:
        needed.add(PROTOC_PYTHON_MAX)
    for version in sorted(needed - present.keys()):
        try:
            present[version] = fetch_interpreter(version, os.environ)
        except RuntimeError as error:
            print(f"warning: {error}", flush=True)
    for version in SUPPORTED:
        found = present[version].release if version in present else "missing on this machine"
        print(f"Python {dotted(version)}: {found}")
    return sorted(present.values())


def pin_options(interpreters: Sequence[Interpreter]) -> list[str]:
    """Return the options that make tox install without pins, if the newest interpreter has none."""
    version = interpreters[-1].version
    if version in SUPPORTED:
        return []
    print(f"warning: RaftKV is untested on Python {dotted(version)}; testing it without pins", flush=True)
    return ["--override", "testenv.constraints="]


def find_host(environment: str) -> tuple[str, list[str]]:
    """Return the tox environment in which `environment` runs, and the extra arguments for tox.

    `quick` and `rest` both run in `gate`, so that its packages are installed and compiled only once. `brief` runs in
    `full`.
    """
    python, dash, suite = environment.rpartition("-")
    if suite in ("quick", "rest"):
        return f"{python}{dash}gate", ["--", "--suite", suite]
    if suite == "brief":
        return f"{python}{dash}full", ["--", "--suite", suite]
    return environment, []


class Tox:
    """Runs tox with every interpreter and Go on PATH, and terminates it when this process is interrupted."""

    def __init__(self, interpreters: Iterable[Interpreter], options: Sequence[str]) -> None:
        folders = [os.environ.get("PATH", ""), *(str(each.path.parent) for each in interpreters), str(FETCHED_BIN)]
        self.environ = {
            **os.environ,
            "PATH": os.pathsep.join(filter(None, folders)),
            "UV_PYTHON_DOWNLOADS": "never",
            "UV_SYSTEM_CERTS": "1",
        }
        self.options = options
        self.passed = Passed(ROOT, WORK / "passed")
        self.running: set[subprocess.Popen[bytes]] = set()

    def create(self, environments: Sequence[str]) -> None:
        """Create environments one by one, as they build from the same tree. Errors show up in `run`."""
        if environments:
            self._tox(["--notest", "--recreate", "-e", ",".join(environments)], None, {})

    def run(self, environment: str, log: Path | None = None) -> Result:
        """Run one environment; its output goes to the terminal, or to `log`."""
        report = REPORTS / f"{environment}.json"
        report.unlink(missing_ok=True)
        began = time.monotonic()
        host, arguments = find_host(environment)
        code = self._tox(["-e", host, *arguments], log, {"TEST_REPORT": str(report)})
        result = read_result(environment, report, code, time.monotonic() - began)
        self.passed.note(result)
        return result

    def _tox(self, arguments: Sequence[str], log: Path | None, extra: Mapping[str, str]) -> int:
        command = [sys.executable, "-m", "tox", "run", "--quiet", "--skip-missing-interpreters", "false"]
        with (log or Path(os.devnull)).open("wb") as file:
            process = subprocess.Popen(  # noqa: S603 - our own command line
                [*command, *self.options, *arguments],
                cwd=ROOT,
                env={**self.environ, **extra},
                stdin=subprocess.DEVNULL,
                stdout=file if log else None,
                stderr=subprocess.STDOUT if log else None,
                start_new_session=True,
            )
            self.running.add(process)
            try:
                return process.wait(ENVIRONMENT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                print(f"error: {' '.join(arguments)}: no end after {ENVIRONMENT_TIMEOUT_S:.0f} s", flush=True)
                return 124
            finally:
                end(process)
                self.running.discard(process)

    def stop(self) -> None:
        for process in list(self.running):
            end(process)


def end(process: subprocess.Popen[bytes]) -> None:
    """Send SIGINT to the process group, so that tests clean up.

    Escalate to SIGTERM and SIGKILL if it keeps running.
    """
    for number, patience_s in ((signal.SIGINT, 15), (signal.SIGTERM, 5), (signal.SIGKILL, 5)):
        if process.poll() is None:
            os.killpg(process.pid, number)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(patience_s)


def interrupt(_signal: int, _frame: FrameType | None) -> None:
    """Handle SIGTERM like Ctrl-C, also if a shell started this process with SIGINT ignored."""
    raise KeyboardInterrupt


def installer_options() -> list[str]:
    """Return no options if uv works on this machine, else those that make tox use pip.

    uv creates an environment ten times as fast, but does not read pip's settings. If only those name a reachable
    package index, uv cannot install anything.
    """
    probe = subprocess.run(
        [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--no-cache", "-"],
        input=b"iniconfig",
        capture_output=True,
        check=False,
        env={**os.environ, "UV_HTTP_RETRIES": "1", "UV_HTTP_TIMEOUT": "20", "UV_SYSTEM_CERTS": "1"},
    )
    if probe.returncode == 0:
        return []
    why = "uv reaches no package index with this machine's settings; installing with pip, which takes longer"
    print(over_progress(why), flush=True)
    return ["--runner", "virtualenv"]


def make_environments(tox: Tox, environments: Sequence[str]) -> None:
    """Create missing environments, and recreate those whose projects have changed their requirements.

    tox compares its own settings and the pins, but ignores changes in editable projects.
    """
    projects = ("pyproject.toml", "raftkv_client/VERSION", "docs/examples/*/pyproject.toml")
    files = [path for pattern in projects for path in sorted(ROOT.glob(pattern))]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()
    hosts = [find_host(name)[0] for name in environments if name not in WITHOUT_PROJECT]
    stamps = {name: WORK / name / "projects.sha256" for name in hosts}
    stale = [name for name, stamp in stamps.items() if not stamp.exists() or stamp.read_text() != digest]
    tox.create(stale)
    for stamp in (stamps[name] for name in stale):
        if stamp.parent.exists():
            stamp.write_text(digest)


def set_up(tox: Tox, environments: Sequence[str], *, requires_sidecar: bool) -> None:
    """Make the environments, and build the sidecar meanwhile.

    Exits if that build fails, unless only a download failed and the run does not require the sidecar.
    """
    with ThreadPoolExecutor(1) as builder, show_progress("making environments"):
        program = builder.submit(sidecar.install)
        make_environments(tox, environments)
    try:
        program.result()
    except RuntimeError as error:
        if requires_sidecar or not isinstance(error, DownloadError):
            sys.exit(f"error: {error}")
        print(f"warning: {error}\nThe tests that need the sidecar are skipped.", flush=True)
        tox.environ["GOPROXY"] = "off"  # so that pytest's workers do not each wait for the network again


def runs_in_parallel(environment: str) -> bool:
    """Whether the environment may run in parallel with another one."""
    if environment == "robustness":  # it keeps two clusters under load; a third starves its checkers of CPU time
        return False
    return environment in CHECKS or environment.partition("-")[2] in SHORT_SUITES


def run_two_at_a_time(tox: Tox, environments: Sequence[str], prepare: Callable[[], None]) -> list[Result]:
    """Run environments in pairs, after `prepare` if they need the project. Shows only the output of failures."""
    running: dict[str, Path] = {}

    def check(environment: str) -> Result:
        log = running[environment] = REPORTS / f"{environment}.log"
        result = tox.run(environment, log)
        del running[environment]
        print(over_progress(f"    {environment}: {result.word} ({result.seconds:.0f} s)"), flush=True)
        if not result.ok:
            print(log.read_text(errors="replace"), flush=True)
        return result

    with ThreadPoolExecutor(2) as pool:
        try:
            runs = [pool.submit(check, name) for name in environments if name in WITHOUT_PROJECT]
            prepare()
            runs += [pool.submit(check, name) for name in environments if name not in WITHOUT_PROJECT]
            with show_progress("running", lambda: describe_progress(dict(running))):
                return [run.result() for run in runs]
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            tox.stop()
            raise


def describe_progress(running: Mapping[str, Path]) -> str:
    """Describe the progress, from pytest's percentages in the logs."""
    shown = []
    for environment, log in running.items():
        percents = re.findall(r"\[ *(\d+)%\]", log.read_text(errors="replace")) if log.exists() else []
        shown.append(f"{environment} {percents[-1]} %" if percents else environment)
    return ", ".join(shown)


def main() -> int:
    parser = argparse.ArgumentParser(description="Run the tests on every Python of this machine.")
    parser.add_argument("environment", nargs="*", help="only these environments, as py313-gate or lint")
    parser.add_argument("--gate", dest="scope", action="store_const", const="gate", help="the first half of the gate")
    parser.add_argument("--rest", dest="scope", action="store_const", const="rest", help="the rest of the gate")
    parser.add_argument("--all", dest="scope", action="store_const", const="all", help="everything; takes hours")
    parser.set_defaults(scope="quick")
    arguments = parser.parse_args()
    chosen: list[str] = arguments.environment
    everything: bool = arguments.scope == "all"

    interpreters = gather_interpreters(arguments.scope, chosen)
    environments = chosen or plan(interpreters, arguments.scope)
    used = [each for each in interpreters if uses(environments, each.version)]
    print(f"Environments: {' '.join(environments)}", flush=True)

    REPORTS.mkdir(parents=True, exist_ok=True)
    options = pin_options(interpreters)
    with show_progress("looking for a package index"):
        tox = Tox(interpreters, options + installer_options())
    results = [*filter(None, map(tox.passed.find, environments))] if everything else []
    for result in results:
        print(f"    {result.environment}: has passed on this commit", flush=True)
        environments.remove(result.environment)

    together = [name for name in environments if runs_in_parallel(name)]
    requires_sidecar = bool(chosen) or arguments.scope != "quick"
    results += run_two_at_a_time(tox, together, lambda: set_up(tox, environments, requires_sidecar=requires_sidecar))
    alone = [name for name in environments if name not in together]
    for number, name in enumerate(alone, 1):
        print(f"==> {name} ({number} of {len(alone)})", flush=True)
        results.append(tox.run(name))

    faults = [] if chosen else summary_faults(results, used, everything=everything)
    return print_summary(results, faults, interpreters)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, interrupt)
    signal.signal(signal.SIGTERM, interrupt)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interrupted")
