"""A program may end while its store is open."""

from __future__ import annotations

import pytest

from tests.ops.local.programs import python

pytestmark = [pytest.mark.http, pytest.mark.lmdb, pytest.mark.memory, pytest.mark.solo]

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
def test_a_process_that_outlives_its_interpreter_does_not_crash(tmp_path, address):
    """The node's timers come due during a slow exit handler in C. Python's last handler can still use the store."""
    for attempt in "abc":
        assert python("-c", SLOW_EXIT, address.format(tmp_path / attempt)) == (0, "2\n", "")
