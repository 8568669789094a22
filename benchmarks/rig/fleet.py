"""Runs the fleet of `etcd_grpc/fleet.go`: programs that each keep one lease of ten seconds alive."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from benchmarks.rig.peers import GRPC
from tools.go.programs import build

__all__ = ["running_fleet"]


@contextmanager
def running_fleet(
    grpc_urls: Sequence[str], http_urls: Sequence[str], *, leases: int, seconds: float
) -> Iterator[Callable[[], dict[str, Any]]]:
    """Start the fleet, and enter the block when its measurement begins. Yield a function that waits for the result.

    The fleet renews through RaftKV's own API if there are `http_urls`, and otherwise through etcd's port. Its puts go
    to the first of `grpc_urls`.
    """
    arguments = {
        "operation": "fleet",
        "url": ",".join(grpc_urls),
        "http": ",".join(http_urls),
        "leases": leases,
        "seconds": seconds,
    }
    argv = [str(build(GRPC)), *(f"-{name}={value}" for name, value in arguments.items())]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as fleet:

        def read_line() -> bytes:
            assert fleet.stdout is not None
            return fleet.stdout.readline() or sys.exit("the fleet has exited early; see its error above")

        try:
            read_line()
            yield lambda: json.loads(read_line())
        finally:
            fleet.kill()
