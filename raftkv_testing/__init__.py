"""Tools for plugin authors: contract suites, simulated components and real deployments. `local_cluster` is for
everybody: it runs a store for the tests of programs that use one.

The suites need pytest, Hypothesis, and a `conftest.py` that says `pytest_plugins = ["raftkv_testing.plugin"]`.
The suites and `deployment` also need psutil. Everything else here works without these libraries.
"""

from __future__ import annotations

import pkgutil
import sys

if pytest := sys.modules.get("pytest"):
    # pytest only rewrites `assert` in modules that are registered before their import; otherwise, a failure in a
    # suite would be a bare AssertionError. Do not import pytest here: the processes that a suite starts import this
    # package too, and do not need it.
    pytest.register_assert_rewrite(*(f"{__name__}.{module.name}" for module in pkgutil.iter_modules(__path__)))
