"""The stack of a native crash reaches the log."""

import subprocess
import sys

from raftkv_server.node.corruption import crash_detection

PROGRAM = """
import os, resource, runpy, signal, sys
from pathlib import Path
from types import SimpleNamespace

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
logger = SimpleNamespace(error=lambda _message, stack: print(stack, flush=True))
with runpy.run_path(sys.argv[1])["recording_crashes"](Path("crashes"), logger):
    os.kill(os.getpid(), getattr(signal, sys.argv[2]))
"""


def test_each_crash_is_logged_once(tmp_path):
    """A kill in between does not repeat it, and the crashes still count for the diagnosis of the store."""
    (tmp_path / "faulty.py").write_text(PROGRAM)
    command = [sys.executable, "faulty.py", crash_detection.__file__]
    logged = [
        subprocess.run([*command, name], cwd=tmp_path, capture_output=True, text=True, check=False).stdout
        for name in ("SIGSEGV", "SIGKILL", "SIGBUS", "SIGKILL")
    ]
    assert [text.count("faulty.py") for text in logged] == [0, 1, 0, 1]
    assert len(crash_detection.read_crashes(tmp_path / "crashes", "faulty")) == 2
