"""Each environment of bare `tox` starts pytest on the tests of its plugins."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tools.testing.matrix import ROOT
from tools.testing.plugin_matrix import find_tests


def test_plugin_matrix_collects_the_tests_of_the_plugins_in_the_environment_name() -> None:
    """Started as tox starts it, it collects three contracts and the real requests of its pair, which are long."""
    command = [sys.executable, "-m", "tools.testing.plugin_matrix", "py312-memory-solo", "--collect-only", "-qq"]
    environ = {**os.environ, "TEST_REPORT": ""}  # the report belongs to the run of this test
    done = subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    for folder in ("storage_memory", "consensus_solo", "transport_http_falcon"):
        assert f"plugins/{folder}/tests/test_contract.py: " in done.stdout
    assert "tests/integration/test_plugin_matrix.py: 1\n" in done.stdout


@pytest.mark.parametrize("python", ["py", "py312", "py315", "py3.12", "3.12", "py314t"])
def test_default_plugins_are_tested_if_the_tox_environment_names_no_plugin(python: str) -> None:
    """`tox -e py312` does not pass without a test."""
    assert find_tests(python) == find_tests("lmdb-pysyncobj")


def test_two_plugins_of_one_kind_are_refused() -> None:
    """The message names the kind."""
    with pytest.raises(SystemExit, match="must name one storage plugin"):
        find_tests("lmdb-memory-solo")


@pytest.mark.parametrize(("name", "factor"), [("rocksdb-solo", "rocksdb"), ("py312-lmdb-pysync", "pysync")])
def test_unknown_tox_factor_is_rejected(name: str, factor: str) -> None:
    """A new or misspelt plugin is not replaced by the default."""
    with pytest.raises(SystemExit, match=f"unknown factor '{factor}'; use .*lmdb"):
        find_tests(name)
