"""A pytest plugin that shortens a run, without changing what it tests."""

from __future__ import annotations

import fcntl
import gc
import os
import sys
from collections.abc import Generator, Iterator
from functools import cache
from importlib import metadata
from typing import Final

import pytest

from raftkv_core.registry.loading import PluginEntryPoint, installed_entry_points, load_entry_point
from raftkv_core.registry.single_file_plugins import files_in_environment

__all__: list[str] = []

WORKERS_MAX: Final = 4


def pytest_configure(config: pytest.Config) -> None:
    # With the default threshold, garbage collection takes a third of the time to collect the tests.
    gc.set_threshold(50_000)
    if config.option.hypothesis_profile == "short":
        _keep_hypothesis_from_reading_source(config)


def _keep_hypothesis_from_reading_source(config: pytest.Config) -> None:
    """Hypothesis draws constants from all imported modules. Parsing them costs each worker seconds, and makes the
    examples depend on the tests that it ran before. There is no setting for it; this fails if the function goes."""
    patch = pytest.MonkeyPatch()
    patch.setattr("hypothesis.internal.conjecture.providers.is_local_module_file", lambda _path: False)
    config.add_cleanup(patch.undo)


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


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Use a worker more than there are cores, as many tests wait. Each one must collect all tests."""
    return min(WORKERS_MAX, 1 + len(os.sched_getaffinity(0)))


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
