"""The installed PySyncObj is the one that `election.py` was written for, and importing it harms nobody."""

from __future__ import annotations

import hashlib
import inspect
import subprocess
import sys

from raftkv_consensus_pysyncobj.election import stock

# Hashes of the functions that this plugin replaces or calls, as reviewed.

READ = {
    "__init__": "09df12cd7fd7d7270fee82c1a025acc1f3a68e98dafbad81be467947ab95cbf0",
    "_onTick": "cc9eb08232d005ba4e21a33ec453e5d02fe3537dadebda8571406c57f65a3c37",
    "_SyncObj__onMessageReceived": "ddfe34b6c02821795146dc533fb7c0fcf6574a082a68a227b4c885c9e14be206",
    "_SyncObj__sendAppendEntries": "9cb9073128c392fa9e5efc4691420ba435bfafb4c74e83a34f931fa16aa760c6",
    "_SyncObj__onBecomeLeader": "5a3fd97bc17dc1cf3070b007538b6a8d46adb71f0b6523f3922dc953420645e8",
    "_SyncObj__setCurrentTerm": "0ad5bf456ac06bd314d2dbc8991c6b6240e63bf33aaa975620aa84a7079d5f39",
    "_SyncObj__setState": "2c1f239f7bd79b3945b63418b4f564c40c07893d3cf747af2ddd5c6a045093a8",
    "_SyncObj__applyLogEntries": "073db677773b5a2dddf17cc51f84ac8803ed456da0f0011e15240d6bd1600684",
    "_SyncObj__tryLogCompaction": "c2f8a0ec14cc7312e3ff41a16cde9be71ff0f908bd66aec9e2673d97a775be2c",
    "_SyncObj__generateRaftTimeout": "92ed37d3620e781a15680bc5af8a1983a2c265c42aef4322d403001319bbb1a7",
    "_checkCommandsToApply": "a386a8079361d204f2c11f895416548c432a254671a9114258921c25108a966e",
    "_SyncObj__getCurrentLogIndex": "e5af22ca246686bdc5fd2bd9c5e34eac491a571ca9ed3dae493a232cacbacb7a",
    "_SyncObj__getCurrentLogTerm": "1cb8867e6a13d3976c07506c31d71681bc4921334dda8c5958da5d91f2e939ac",
}


def test_source_of_overridden_library_methods_matches_the_recorded_hashes() -> None:
    """Another release of PySyncObj may need other overrides."""
    sources = {name: inspect.getsource(getattr(stock.SyncObj, name)) for name in READ}
    changed = [name for name in READ if hashlib.sha256(sources[name].encode()).hexdigest() != READ[name]]
    assert not changed, (
        f"PySyncObj has changed: read {', '.join(changed)} against README.md's table before a new release is pinned"
    )


def test_importing_the_engine_does_not_break_socket_inet_ntop() -> None:
    """PySyncObj replaces `socket.inet_ntop` for the whole process; after an import of this engine, it works."""
    code = "import socket, raftkv_consensus_pysyncobj.election; print(socket.inet_ntop(socket.AF_INET, bytes(4)))"
    done = subprocess.run([sys.executable, "-c", code], check=False, capture_output=True, text=True)
    assert done.stdout == "0.0.0.0\n", done.stderr
