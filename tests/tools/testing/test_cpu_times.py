"""The report of CPU times shows which tests have the wrong mark."""

from __future__ import annotations

import pytest

from tools.testing import cpu_times

TESTS = f"""
import pytest, subprocess, sys
def test_busy_child():
    busy = "import time\\nwhile time.process_time() < {cpu_times.THRESHOLD_S}: pass"
    subprocess.run([sys.executable, "-c", busy], check=True)
@pytest.mark.long
def test_empty(): pass
def test_failing(): assert False
"""


def test_cpu_time_report_includes_time_spent_in_child_processes(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy child puts a test above the threshold. A test that failed early is not reported as cheap."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers = long")
    pytester.makepyfile(TESTS)
    output = pytester.runpytest_inprocess(plugins=[cpu_times]).stdout
    output.fnmatch_lines_random(["* s  above  ordinary  *::test_busy_child", "* s  *  long  *::test_empty"])
    output.no_fnmatch_line("* s  *::test_failing")
