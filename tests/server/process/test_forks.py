"""What a fork takes over from its parent."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from raftkv_server.process import forks

PARENT = """
import gc, os, socket, sys
from raftkv_server.process.forks import Fork
gc.disable()
garbage = [socket.socket(socket.AF_UNIX)]
garbage.append(garbage)
del garbage
sys.exit(Fork([sys.executable, "-m", "child"], dict(os.environ), (), None).wait())
"""
CHILD = """
import gc, os
own = [os.open(os.devnull, os.O_RDONLY) for _ in range(20)]
gc.collect()
for number in own:
    os.fstat(number)
"""


def test_garbage_collection_in_a_forked_child_closes_no_file_descriptor(tmp_path: Path) -> None:
    """`raftkv up` may hold such a socket after a node has died, and then forks the next one."""
    (tmp_path / "child").mkdir()
    (tmp_path / "child" / "__main__.py").write_text(CHILD)
    ended = subprocess.run([sys.executable, "-c", PARENT], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


ENDING_CHILD = """
import atexit, threading
atexit.register(print, "the child's handler")
threading.Thread(target=lambda: (threading.main_thread().join(), print("the child's thread"))).start()
"""


def test_fork_joins_threads_and_runs_its_exit_handlers(tmp_path: Path) -> None:
    """It waits for its threads, and runs only its own exit handlers. CPython has no public call for either."""
    (tmp_path / "child").mkdir()
    (tmp_path / "child" / "__main__.py").write_text(ENDING_CHILD)
    parent = "import atexit; atexit.register(print, 'the parent')" + PARENT
    said = subprocess.check_output([sys.executable, "-c", parent], cwd=tmp_path, text=True)
    assert said.splitlines() == ["the child's thread", "the child's handler", "the parent"]


def test_unknown_python_version_spawns_instead_of_forking(monkeypatch) -> None:
    """Its private calls may have changed."""
    monkeypatch.setattr(forks, "is_fork_unsafe", lambda _own: False)
    monkeypatch.setattr(forks, "NEWEST_KNOWN_PYTHON", (3, sys.version_info.minor - 1))
    assert not forks.preload(None)  # it returns before it reads the configuration
