"""Loads the pytest plugins for all tests of the repository. pytest's options and markers are in pyproject.toml."""

import sys
from importlib import metadata

try:
    from hypothesis import HealthCheck, Phase, settings

    metadata.distribution("raftkv")
except ModuleNotFoundError as error:
    sys.exit(f"error: the tests need {error.name}, which {sys.executable} lacks. Run: make dev && .venv/bin/pytest")

pytest_plugins = [
    "pytester",
    "raftkv_testing.plugin",  # reports what each contract suite has checked
    "tests.support.syncs",  # the fixture `syncs`, which records disk syncs
    "tools.testing.suites",  # the option --suite; without a path or a name, pytest runs the suite `quick`
    "tools.testing.skips",  # the mark `needs` skips a test that lacks a program; any other skip fails the run
    "tools.testing.leaked_processes",  # a process that a test leaves running fails the run
    "tools.testing.environment",  # the signals, variables and folders of the tests and their nodes
    "tools.testing.speedups",
]

# Hypothesis draws the same examples in each run, so that a failure comes from the change. The suites draw fewer, with
# the profile `short`. To draw new and more examples, pass --hypothesis-profile=long.
settings.register_profile(
    "patient", deadline=None, derandomize=True, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile(
    "short", settings.get_profile("patient"), max_examples=10, phases=[Phase.explicit, Phase.generate]
)
settings.register_profile("long", max_examples=1_500, deadline=None, print_blob=True)
settings.load_profile("patient")
