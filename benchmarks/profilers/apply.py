"""Counts the CPU instructions that the state machine needs for each kind of command.

    python -m benchmarks.profilers.apply [OTHER_CHECKOUT]

Unlike times, these counts repeat within a fraction of a percent, also on a busy machine. Needs valgrind.
"""

from __future__ import annotations

import argparse
import os
import pickle
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftkv_core import commands

COUNT: Final = 1_000
_APPLY: Final = """
import os, pickle, sys
from pathlib import Path
from tests.server.fsm.harness import Node, Storages
from raftkv_core import commands
node = Node(Storages("memory", Path(sys.argv[1])))
node.begin()
node.do(commands.format_10(), commands.lease_grant(7, 60_000))
for batch in pickle.load(sys.stdin.buffer):
    if not (child := os.fork()):
        os._exit(any([node.do(*batch[at : at + 8])[-1].status for at in range(0, len(batch), 8)]))
    assert os.waitpid(child, 0)[1] == 0, "a command was refused"
"""
"""The script to run. valgrind reports each child's instructions, including those from before its fork."""


def _compare_and_set(key: bytes, *more: commands.Operation) -> bytes:
    holds = commands.compare(key, commands.Target.MOD, commands.Operator.LESS, 1 << 40)
    return commands.txn([holds], [commands.op_put(key, b"v"), *more], [])


KINDS: Final[dict[str, Callable[[bytes], bytes]]] = {
    "put": lambda key: commands.put(key, b"v"),
    "put with a lease": lambda key: commands.put(key, b"v", lease=7),
    "compare and set": _compare_and_set,
    "wide transaction": lambda key: _compare_and_set(key, commands.op_delete_range(b"x", b"y")),
}


def count_instructions(checkout: Path) -> list[float]:
    """Return the instruction count per command for each of `KINDS`, with eight commands per log entry."""
    batches = [[make(b"key%d" % (number % 100)) for number in range(COUNT)] for make in KINDS.values()]
    with tempfile.TemporaryDirectory() as folder:
        valgrind = ["valgrind", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={folder}/%p"]
        done = subprocess.run(
            [*valgrind, sys.executable, "-c", _APPLY, folder],
            input=pickle.dumps([[], *batches]),
            cwd=checkout,
            env={**os.environ, "PYTHONHASHSEED": "1"},
            capture_output=True,
            check=False,
        )
    if done.returncode:
        sys.exit(done.stderr.decode())
    idle, *totals, _parent = (int(each.replace(b",", b"")) for each in re.findall(rb"refs: +([\d,]+)", done.stderr))
    return [(total - idle) / COUNT for total in totals]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", nargs="?", type=Path, help="a checkout to compare with")
    other = parser.parse_args().other
    ours = count_instructions(Path(__file__).parents[2])
    theirs = count_instructions(other) if other else ours
    for kind, count, other_count in zip(KINDS, ours, theirs, strict=True):
        print(f"{kind:18}{count:10,.0f}" + (f"{count / other_count:8.3f} of the other's" if other else ""))


if __name__ == "__main__":
    main()
