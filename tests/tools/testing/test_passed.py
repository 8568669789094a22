"""The matrix continues only on the commit where it stopped."""

import subprocess

from tools.testing.matrix_report import Result
from tools.testing.passed import Passed


def test_cached_passing_result_is_reused_only_for_the_same_clean_git_commit(tmp_path):
    """Not for a changed tree or the next commit, and not after a failure."""
    (root := tmp_path / "tree").mkdir()

    def git(*words):
        subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words], cwd=root, check=True)

    def passed():
        return Passed(root, tmp_path / "passed")

    git("init")
    git("commit", "--allow-empty", "-m", "first")
    for result in (good := Result("lint", True, 1.0), Result("go", True, 1.0), Result("go", False, 1.0)):
        passed().note(result)
    assert (passed().find("lint"), passed().find("go")) == (good, None)
    (root / "new").touch()
    assert passed().find("lint") is None
    git("add", "new")
    git("commit", "-m", "second")
    assert passed().find("lint") is None
