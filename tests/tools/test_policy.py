"""The plugins of conftest.py work. Each test runs a small pytest session under them, in a separate process."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.testing.needs import MACHINE

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]


class Session:
    """A folder with our conftest.py, in which pytest is run."""

    def __init__(self, pytester: pytest.Pytester) -> None:
        self.pytester = pytester
        pytester.makeini(f"[pytest]\npythonpath = {ROOT}\naddopts = --import-mode=importlib -rs\nmarkers = needs")
        pytester.makeconftest((ROOT / "conftest.py").read_text())

    def run(self, source: str, *options: str) -> pytest.RunResult:
        self.pytester.makepyfile(test_it=source)
        return self.pytester.runpytest_subprocess("-p", "no:cacheprovider", *options)


@pytest.fixture
def session(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> Session:
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    return Session(pytester)


@pytest.mark.parametrize("options", [(), ("-n", "1")], ids=["alone", "xdist"])
@pytest.mark.parametrize(
    "source",
    [
        "import pytest\ndef test_a(): pytest.skip('not today')",
        "import pytest\nlmdb = pytest.importorskip('no_such_library')\ndef test_a(): pass",
        "import pytest\n@pytest.mark.xfail\ndef test_a(): assert False",
    ],
    ids=["skip", "importorskip", "xfail"],
)
def test_skip_without_a_needs_marker_fails_the_run(session: Session, source: str, options: tuple[str, ...]) -> None:
    """An ad hoc skip, a missing import or an expected failure fails the run, which names the test."""
    result = session.run(source + "\ndef test_ok(): pass", *options)
    assert result.ret != 0
    assert "test_it.py" in result.stdout.str().partition("not permitted")[2]


@pytest.mark.parametrize("options", [(), ("-n", "1")], ids=["alone", "xdist"])
def test_skip_caused_by_a_needs_marker_is_reported_and_does_not_fail_the_run(
    session: Session, options: tuple[str, ...]
) -> None:
    """A test may be skipped for a listed need, and the summary gives the reason."""
    source = """
        import pytest, shutil, tools.testing.needs
        tools.testing.needs.shutil.which = lambda name: None

        @pytest.mark.needs("etcd")
        def test_a(): assert False

        def test_b(): pass
    """
    result = session.run(source, *options)
    assert result.ret == 0
    result.assert_outcomes(passed=1, skipped=1)
    assert MACHINE["etcd"].reason in result.stdout.str()


def test_unknown_name_in_a_needs_marker_is_an_error(session: Session) -> None:
    """A misspelt need fails instead of skipping, and the error lists the known needs."""
    result = session.run("import pytest\n@pytest.mark.needs('etdc')\ndef test_a(): pass")
    assert result.ret != 0
    result.stdout.fnmatch_lines(["*no 'etdc', only*etcd*"])


@pytest.mark.parametrize("options", [(), ("-n", "1")], ids=["alone", "xdist"])
def test_leaked_process_fails_the_run(
    session: Session, options: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process that outlives the tests is named and ended, even one that left its parent."""
    monkeypatch.setenv("TEST_LEAK_GRACE_S", "0.1")
    source = """
        import subprocess, sys

        def test_a():
            orphan = "import time; time.sleep(321)"
            middle = f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {orphan!r}])"
            subprocess.run([sys.executable, "-c", middle], check=True)
    """
    result = session.run(source, *options)
    assert result.ret != 0
    result.stdout.fnmatch_lines(["*left running by a test: process *time.sleep(321)*"])


@pytest.mark.parametrize("options", [(), ("-n", "1")], ids=["alone", "xdist"])
def test_failure_report_includes_node_logs(session: Session, options: tuple[str, ...]) -> None:
    """The nodes' logs are in the output, because their folder may be gone by then."""
    source = """
        def test_a(tmp_path):
            (tmp_path / "node1").mkdir()
            (tmp_path / "node1" / "output.log").write_text("".join(f"line {n}\\n" for n in range(100)))
            assert "this" == "that"
    """
    result = session.run(source, *options)
    result.stdout.fnmatch_lines(["*end of node1/output.log*", "line 70", "line 99"])
    assert "line 69" not in result.stdout.str()
