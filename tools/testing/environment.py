"""A pytest plugin that prepares the environment of tests and their nodes, and shows the nodes' logs on failure."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

import pytest

from tools.go.programs import FETCHED_BIN

__all__: list[str] = []

OUTPUT_NAME: Final = "output.log"
"""File below the test's folder with the output of a node."""
OUTPUT_LINES: Final = 30


def pytest_configure() -> None:
    # A background shell or nohup has these signals ignored, and child processes would inherit that.
    for number, default in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, default)

    # tox.ini gives relative paths, because pip and uv split these variables at spaces. A URL works in any directory.
    for variable in ("PIP_BUILD_CONSTRAINT", "UV_BUILD_CONSTRAINT"):
        if (constraints := Path(os.environ.get(variable, ""))).is_file():
            os.environ[variable] = constraints.resolve().as_uri()

    # On a machine without Go, the tests use the Go that was downloaded for the sidecar.
    os.environ["PATH"] += f"{os.pathsep}{FETCHED_BIN}"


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
