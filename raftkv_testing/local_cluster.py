"""A real store for tests of programs that use one: in memory, on free ports.

    with LocalCluster(nodes=3) as store:
        store.client.put("config/theme", "dark")
        store.nodes[0].kill()                   # kill -9 of all its processes
        assert MyProgram(store.url).theme() == "dark"

`docs/use/client.md` describes the pytest fixtures for it (fixtures.py). Tests of plugins use `Deployment` instead.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from http.client import HTTPConnection
from typing import Any, Final

from raftkv_client import Client
from raftkv_core.system import IS_LINUX
from raftkv_testing.waiting import wait_for

__all__ = ["LocalCluster", "Node"]

FAST_SETTINGS: Final = {
    "RAFTKV_LOG__SYNC": "false",
    "RAFTKV_LOG__UNSAFE": "true",
    "RAFTKV_LOG__SEGMENT_BYTES": "16MiB",
    "RAFTKV_TRANSPORT__HTTP__WORKERS": "1",
}
"""Fast settings, because this data need not survive a power loss."""
_DELETE_LIMIT: Final = 1_000


class Node:
    """One node of a store. Each method returns when its work is done, or raises RuntimeError with the reason."""

    def __init__(self, supervisor: _SupervisorProcess, url: str, name: str) -> None:
        self._supervisor = supervisor
        self.url: Final = url
        self.name: Final = name

    def __repr__(self) -> str:
        return f"<{self.name} at {self.url}>"

    def stop(self) -> None:
        """Shut the node down gracefully, as for an upgrade. Does nothing if the node is down."""
        self._supervisor.ask(f"stop {self.name}")

    def kill(self) -> None:
        """Kill all processes with `kill -9`, like a crash. Does nothing if the node is down."""
        self._supervisor.ask(f"kill {self.name}")

    def start(self, *, wait: bool = True) -> None:
        """Start the node with its existing data. Does nothing if it runs. It serves once a majority of the nodes run:
        to start several nodes for that, set `wait` only for the last one."""
        self._supervisor.ask(f"start {self.name}")
        if wait:
            self._supervisor.ask(f"wait {self.name}")


class LocalCluster:
    """One node or a cluster, for the duration of a `with` block."""

    def __init__(self, nodes: int = 1) -> None:
        self._count = nodes
        self.nodes: Sequence[Node] = ()

    def __enter__(self) -> LocalCluster:
        """Return when all nodes serve. Raises RuntimeError."""
        if self.nodes:
            raise RuntimeError("this store is already running; use it without `with`")
        self._supervisor = _SupervisorProcess(self._count)
        try:
            urls = self._supervisor.answer()
            self.nodes = [Node(self._supervisor, url, f"node{number}") for number, url in enumerate(urls, 1)]
            self.start()
        except BaseException:
            self._supervisor.close()
            raise

        return self

    def __exit__(self, *_: object) -> None:
        if "client" in vars(self):  # the client was used
            self.client.close()
        self._supervisor.close()

    @property
    def url(self) -> str:
        """The URLs of all nodes, separated by commas, as clients accept them."""
        return ",".join(node.url for node in self.nodes)

    @cached_property
    def client(self) -> Client:
        return Client(self.url)

    def start(self) -> None:
        """Start all nodes that are down; return when all serve."""
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.start()

    def reset(self) -> None:
        """Start all nodes and remove all quotas and keys, which also releases locks. Revisions continue."""
        self.start()
        wait_for(self._is_empty, "the removal of all keys")
        for quota in self.client.quotas():
            self.client.remove_quota(quota.prefix)

    def _is_empty(self) -> bool:
        """Delete one batch of keys, and return whether the store is now empty."""
        connection = HTTPConnection(self.nodes[0].url.partition("://")[2])
        try:
            connection.request("DELETE", f"/v1/kv?all=true&limit={_DELETE_LIMIT}")
            answer = connection.getresponse()
            return answer.status == 200 and not json.load(answer)["more"]
        finally:
            connection.close()


class _SupervisorProcess:
    """The process that runs the nodes (supervisor.py). It has its own session, so Ctrl-C does not reach it. It ends
    when its standard input closes, however this process ended."""

    def __init__(self, count: int) -> None:
        environ = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
        self._lock = threading.Lock()
        self._unread = 1
        """Responses that are still expected; more than one if a test was interrupted while it waited."""
        self._process = subprocess.Popen(  # noqa: S603 - our own command
            [
                sys.executable,
                "-m",
                "raftkv_testing.supervisor" if IS_LINUX else "raftkv_testing.single_process",
                str(count),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**environ, **FAST_SETTINGS},
            cwd="/",  # otherwise -m would import modules from the current folder
            start_new_session=True,
            text=True,
        )

    def ask(self, command: str) -> None:
        assert self._process.stdin is not None
        with self._lock:
            self._unread += 1
            with suppress(BrokenPipeError):  # reported by the response
                self._process.stdin.write(f"{command}\n")
                self._process.stdin.flush()
            self.answer()

    def answer(self) -> Any:
        """Read the supervisor's response to the last command. Raises RuntimeError if it is an error."""
        assert self._process.stdout is not None
        while self._unread:
            line = self._process.stdout.readline()
            self._unread -= 1
        answer = json.loads(line or '"the process that runs the nodes has ended"')
        if isinstance(answer, str):
            raise RuntimeError(answer)
        return answer

    def close(self) -> None:
        """Return when all nodes are gone."""
        self._process.communicate("\n")  # an empty line, because a fork of this process may keep the input open
