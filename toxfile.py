"""Adapts tox to the machine, and reports the tests that it had to skip there.

tox loads this file by itself. What the environments run is all in tox.ini.
"""

from __future__ import annotations

import atexit
import itertools
import os
import re
import subprocess
import sys
import time
from threading import Thread
from typing import TYPE_CHECKING, Final

from tox.config.loader.memory import MemoryLoader
from tox.plugin import impl

from tools.testing.interpreters import SUPPORTED, dotted, fetch_interpreter, find_interpreters

if TYPE_CHECKING:
    from tox.config.sets import ConfigSet, EnvConfigSet
    from tox.execute import Outcome
    from tox.session.state import State
    from tox.tox_env.api import ToxEnv

RUN_COMMANDS: Final = ("run", "r", "run-parallel", "p", "legacy", "le")
"""The commands of tox that create and run environments. `tox` alone is `legacy`."""
HEARTBEAT_INTERVAL_S: Final = 50
SKIP_LINE: Final = re.compile(r"SKIPPED\S* \[(?P<count>\d+)\] \S+ (?P<reason>[^\r\n]+)")
"""A line of pytest's summary. On a terminal, a colour code follows its first word."""


@impl
def tox_add_core_config(core_conf: ConfigSet, state: State) -> None:  # noqa: ARG001 - the hook's signature
    """Choose the installer, and start the heartbeat."""
    options = state.conf.options
    if options.command not in RUN_COMMANDS:
        return
    Thread(target=print_heartbeats, daemon=True).start()
    os.environ.setdefault("UV_SYSTEM_CERTS", "1")
    os.environ.setdefault("UV_PYTHON_DOWNLOADS", "never")
    if options.default_runner.startswith("uv-") and not uv_reaches_an_index():
        print("uv reaches no package index with this machine's settings; installing with pip", flush=True)
        options.default_runner = "virtualenv"


@impl
def tox_add_env_config(env_conf: EnvConfigSet, state: State) -> None:
    """Provide the Python of a selected environment."""
    if state.conf.options.command not in RUN_COMMANDS or env_conf.name not in selected_environments(state):
        return
    factors = env_conf.name.split("-")
    named_versions = [(major, minor) for major, minor in SUPPORTED if f"py{major}{minor}" in factors]
    if named_versions:
        put_python_on_path(named_versions[0])
    elif sys.version_info[:2] not in SUPPORTED:
        # The folder `constraints` has no pins for this Python.
        env_conf.loaders.insert(0, MemoryLoader(constraints=""))


@impl
def tox_after_run_commands(tox_env: ToxEnv, exit_code: int, outcomes: list[Outcome]) -> None:  # noqa: ARG001 - as above
    """Repeat pytest's skips below tox's summary, which says "OK" even if an environment skipped all its tests."""
    for outcome in outcomes:
        for skip in SKIP_LINE.finditer(outcome.out):
            atexit.register(print, f"  {tox_env.name}: {skip['count']} skipped: {skip['reason']}")


def selected_environments(state: State) -> set[str]:
    """Return the environments that the command line selects by name or by label."""
    options = state.conf.options
    return set(options.env or ()).union(*(state.conf.core["labels"].get(label, ()) for label in options.labels))


def put_python_on_path(version: tuple[int, int]) -> None:
    """Let tox find a Python that is not active in pyenv, or that has to come from conda-forge."""
    installed = {each.version: each for each in find_interpreters(os.environ)}
    try:
        interpreter = installed.get(version) or fetch_interpreter(version, os.environ)
    except RuntimeError as error:
        print(f"error: {error}\nThe environments for Python {dotted(version)} will fail.", flush=True)
        return
    os.environ["PATH"] += f"{os.pathsep}{interpreter.path.parent}"


def uv_reaches_an_index() -> bool:
    """Return whether uv can install packages. It is much faster than pip, but ignores a mirror in pip's settings."""
    probe = subprocess.run(
        [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--no-cache", "-"],
        input=b"iniconfig",
        capture_output=True,
        check=False,
        env={**os.environ, "UV_HTTP_RETRIES": "1", "UV_HTTP_TIMEOUT": "20"},
    )
    return probe.returncode == 0


def print_heartbeats() -> None:
    """Print a line now and then, because installations, mypy and long tests are silent for minutes."""
    for count in itertools.count(1):
        time.sleep(HEARTBEAT_INTERVAL_S)
        print(f"\n==> tox is still running after {count * HEARTBEAT_INTERVAL_S} s", flush=True)
