"""Replaces `supervisor.py` on systems other than Linux, with the same input and output.

The node runs in this process, where a test's frozen clock cannot reach it, so `kill` can only stop it.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from raftkv_core.config import Config
from raftkv_core.errors import RaftkvError
from raftkv_core.registry import Registry
from raftkv_core.system import require_linux
from raftkv_ops.local.node import NodeThread
from raftkv_ops.local.stores import memory_config
from raftkv_testing.adjustable_node import listen_for_clock_requests
from raftkv_testing.clock_requests import advance

__all__ = ["main"]


def main(count: int) -> None:
    """Run one in-memory node for tests, and print its URLs.

    Then execute the commands on standard input, such as `stop node1`, until an empty line or the end of the input.
    Outside Linux, a `count` above one raises ConfigError.
    """
    if count > 1:
        require_linux("a cluster")
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        ports = first.getsockname()[1], second.getsockname()[1]

    registry = Registry.discover()
    with TemporaryDirectory(prefix="raftkv-test-") as folder:
        config = memory_config(folder, registry, ports, os.environ)
        node = _start(config, registry)
        try:
            _reply([[f"http://127.0.0.1:{port}" for port in ports]])
            while words := sys.stdin.readline().split():
                command, *arguments = words
                error = ""
                if command == "advance":
                    error = advance([folder], *arguments)
                elif command in ("stop", "kill"):
                    node.stop()
                elif node.ended.done():
                    # The other commands, `start` and `wait`, both need a running node.
                    node = _start(config, registry)
                # A reply of None means success.
                _reply(error or None)
        finally:
            node.stop()


def _start(config: Config, registry: Registry) -> NodeThread:
    node = NodeThread(config, registry, listens=True)
    node.run(partial(listen_for_clock_requests, data_directory=Path(config.node.data_dir)))
    return node


def _reply(answer: object) -> None:
    print(json.dumps(answer), flush=True)  # noqa: T201 - the parent process reads it


if __name__ == "__main__":
    try:
        main(int(sys.argv[1]))
    except RaftkvError as error:
        _reply(str(error))
