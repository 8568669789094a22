"""Python only prints an error of `sitecustomize`, so a bug that no longer fits the code would silently be missing."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.robustness.stalls import PLANTED


def test_every_bug_injection_applies_to_the_current_code() -> None:
    """The modules and classes that the bugs change still exist."""
    script = "import sitecustomize; print(len([bug() for bug in sitecustomize.BUGS]))"
    environ = os.environ | {"PYTHONPATH": str(PLANTED)}
    done = subprocess.run([sys.executable, "-c", script], env=environ, capture_output=True, text=True, check=False)
    assert (done.stderr, done.returncode) == ("", 0)
    assert int(done.stdout) > 0
