"""How a `Deployment` knows that its processes have ended."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raftkv_testing.deployment import _has_ended, wait_for

MAIN_THREAD_ENDS_FIRST = """
import ctypes, os, threading
threading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@pytest.mark.long
def test_process_counts_as_exited_only_after_its_last_thread() -> None:
    """Linux shows the process as a zombie earlier, while it still holds its files and locks."""
    with subprocess.Popen([sys.executable, "-c", MAIN_THREAD_ENDS_FIRST], stdin=subprocess.PIPE) as process:
        wait_for(lambda: "zombie" in Path(f"/proc/{process.pid}/status").read_text(), "the end of the main thread")
        assert not _has_ended(process.pid)
        process.kill()
        wait_for(lambda: _has_ended(process.pid), "the end of the other thread")
    assert _has_ended(process.pid)
