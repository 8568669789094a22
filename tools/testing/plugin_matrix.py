"""Test one pair of plugins, as an environment of bare `tox` does: their quick contract tests, and real requests.

    python -m tools.testing.plugin_matrix lmdb-sidecar [PYTEST-OPTION...]

The environment's name may begin with a Python version, as in `py312-lmdb-sidecar`. If it names no storage or no
consensus plugin, the default of `raftkv up` is used. Any other factor is an error.
"""

from __future__ import annotations

import os
import re
import sys
from typing import Final

from tools.testing.needs import PLUGINS

__all__ = ["find_tests"]

OPTIONS: Final = ("--suite=gate", "--numprocesses=0")
DEFAULTS: Final = {"storage": "lmdb", "consensus": "pysyncobj"}
PYTHON_FACTOR: Final = re.compile(r"(py|cpython|pypy)[\d.]*t?|3\.\d+t?")


def find_tests(environment: str) -> list[str]:
    """Return pytest's arguments for the plugins in an environment's name. Exits if the name is invalid."""
    known = [*_list_plugins("storage"), *_list_plugins("consensus"), "http"]
    for factor in environment.split("-"):
        if factor not in known and not PYTHON_FACTOR.fullmatch(factor):
            sys.exit(
                f"error: {environment} has the unknown factor {factor!r}; use {', '.join(known)} or a Python such as "
                "py312. For a plugin of your own, see the tox.ini in docs/extend/engines.md"
            )
    storage, consensus = _find_plugin("storage", environment), _find_plugin("consensus", environment)
    contracts = [f"{PLUGINS[name].directory}/tests/test_contract.py" for name in (storage, consensus, "http")]
    return [
        *contracts,
        f"tests/integration/test_plugin_matrix.py::test_each_plugin_combination_keeps_writes_through_kills[{storage}-{consensus}]",
    ]


def _list_plugins(kind: str) -> list[str]:
    return [name for name, plugin in PLUGINS.items() if plugin.directory.startswith(f"plugins/{kind}_")]


def _find_plugin(kind: str, environment: str) -> str:
    known = _list_plugins(kind)
    named = [part for part in environment.split("-") if part in known]
    if len(named) > 1:
        sys.exit(f"error: {environment} must name one {kind} plugin of {', '.join(known)}, as lmdb-sidecar does")
    return named[0] if named else DEFAULTS[kind]


if __name__ == "__main__":
    # In this process pytest would fail, as it cannot rewrite the assertions of modules that are imported already.
    command = [sys.executable, "-m", "pytest", *OPTIONS, *find_tests(sys.argv[1]), *sys.argv[2:]]
    os.execv(sys.executable, command)  # noqa: S606 - our own command line
