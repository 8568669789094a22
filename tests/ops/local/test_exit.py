"""A program may end while its store is open."""

from __future__ import annotations

import pytest

from tests.ops.local.programs import python

SLOW_EXIT = """
import atexit, ctypes, gc, sys

atexit.register(lambda: print(db.add("count")))  # it runs after the handlers of RaftKV

from raftkv_client import Client

db = Client(sys.argv[1])
db.add("count")
gc.freeze()  # Python then ends quickly, between two of the node's timers
ctypes.pythonapi.Py_IncRef(ctypes.py_object(db))  # closing its connection would wake the node in time
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.sleep, ctypes.c_void_p(1), None)
"""


@pytest.mark.long
@pytest.mark.parametrize("address", ["memory:", "file:{}"])
def test_slow_c_exit_handler_does_not_crash_the_process(tmp_path, address):
    """The node's timers come due during a slow exit handler in C. Python's last handler can still use the store."""
    for attempt in "abc":
        assert python("-c", SLOW_EXIT, address.format(tmp_path / attempt)) == (0, "2\n", "")


@pytest.mark.long
def test_process_does_not_crash_when_c_code_exits_the_interpreter():
    """A library such as Qt ends Python while the program's functions are still on the stack."""
    program = SLOW_EXIT + "ctypes.pythonapi.PyRun_SimpleString(b'raise SystemExit')"
    for _attempt in range(3):
        assert python("-c", program, "memory:") == (0, "2\n", "")


FINALIZER = """
import atexit, sys
from raftkv_client import Client

class App:
    def __init__(self):
        self.db = Client(sys.argv[1])
        self.count()
        atexit.register(self.count)

    def count(self):
        print(self.db.add("count"))

    def __del__(self):
        self.count()
        self.db.close()

App()
"""


@pytest.mark.long
@pytest.mark.parametrize("address", ["memory:", "file:{}"])
def test_finalizer_can_close_the_store_at_interpreter_exit(tmp_path, address):
    """Its finalizer runs after the last handler, and the node still answers then."""
    assert python("-c", FINALIZER, address.format(tmp_path / "store")) == (0, "1\n2\n3\n", "")


EARLY_HANDLERS = """
import atexit, sys
from raftkv_client import Client

with Client("memory:") as db:
    db.add("count")
    getattr(atexit, sys.argv[1])()
    print(db.add("count"))
"""


@pytest.mark.long
@pytest.mark.parametrize("function", ["_run_exitfuncs", "_clear"])
def test_store_keeps_working_after_exit_handlers_are_cleared(function):
    """The node is parked only when Python really ends."""
    assert python("-c", EARLY_HANDLERS, function) == (0, "2\n", "")
