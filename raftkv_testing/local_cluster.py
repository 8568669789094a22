"""A real store for tests of programs that use one: in memory, on free ports.

    with LocalCluster(nodes=3) as store:
        store.client.put("config/theme", "dark")
        store.nodes[0].kill()                   # kill -9 of all its processes
        assert MyProgram(store.url).theme() == "dark"

`docs/use/client.md` describes the pytest fixtures for it (fixtures.py). Tests of plugins use `Deployment` instead.
"""

from __future__ import annotations

import gc
import json
import math
import os
import secrets
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import cached_property
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final
from urllib.parse import quote

from raftkv_client import Client, RequestError
from raftkv_client.errors import error_of
from raftkv_client.steps.keepalive import Renewer
from raftkv_client.values import Seconds, seconds
from raftkv_core.config.sources import variable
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
_ACCESS: Final = "transport.http.access"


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
    """One node or a cluster, for the duration of a `with` block.

    `options` configure its nodes, by dotted key, as in `{"write_check.use": ["schema"]}`. Give paths as `Path`
    objects. With `{"transport.http.access": "names"}`, the store requires a token; `token_file` has an admin's.
    """

    def __init__(self, nodes: int = 1, options: Mapping[str, Any] | None = None) -> None:
        self._count = nodes
        self._options = dict(options or {})
        self._users: dict[str, Client] = {}
        self.nodes: Sequence[Node] = ()
        self.token_file: str | None = None

    def __enter__(self) -> LocalCluster:
        """Return when all nodes serve. Raises RuntimeError."""
        if self.nodes:
            raise RuntimeError("this store is already running; use it without `with`")
        with ExitStack() as stack:
            options = dict(self._options)
            if options.get(_ACCESS) == "names":
                token_file = Path(stack.enter_context(TemporaryDirectory(prefix="raftkv-test-")), "admin.token")
                token_file.touch(0o600)
                token_file.write_text(secrets.token_hex())
                self.token_file = options["transport.http.token_file"] = str(token_file)

            self._supervisor = stack.enter_context(closing(_SupervisorProcess(self._count, options)))
            urls, self._management_urls = zip(*self._supervisor.answer(), strict=True)
            self.nodes = [Node(self._supervisor, url, f"node{number}") for number, url in enumerate(urls, 1)]
            self.start()
            self._opened = stack.pop_all()

        return self

    def __exit__(self, *_: object) -> None:
        if "client" in vars(self):  # the client was used
            self.client.close()
        for client in self._users.values():
            client.close()
        self._opened.close()

    @property
    def url(self) -> str:
        """The URLs of all nodes, separated by commas, as clients accept them."""
        return ",".join(node.url for node in self.nodes)

    @cached_property
    def client(self) -> Client:
        """A client that may do everything."""
        return Client(self.url, token_file=self.token_file)

    def client_for(self, name: str = "", *, read: Sequence[str] = (), write: Sequence[str] = ()) -> Client:
        """Create a user with only these permissions, such as `write=["tenants/a/*"]`, and return a client for it.

        The store must require tokens; see `LocalCluster`. Raises RuntimeError or RequestError.
        """
        if self.token_file is None:
            raise RuntimeError(f'this store admits everybody; give it the option {{"{_ACCESS}": "names"}}')
        name = name or f"user{len(self._users) + 1}"
        if name in self._users:
            raise RuntimeError(f"the user {name!r} exists; keep its client, or choose another name")
        added = self._manage("POST", f"/v1/names/{quote(name, safe='')}", {"read": read, "write": write})
        self._users[name] = Client(self.url, token=added["token"])
        return self._users[name]

    def advance(self, time: Seconds) -> None:
        """Let time pass for the store. Keys and leases whose time to live ends meanwhile are gone when this returns.

        The locks and leases that this process holds stay, as it would have renewed them. Raises RuntimeError.
        """
        if seconds(time) < 0:
            raise ValueError("the store's clock cannot go back")
        renewers = (each for each in gc.get_objects() if type(each) is Renewer and not each.has_ended)
        held_leases = [hold.lease for renewer in renewers for hold in renewer.holds]
        self._supervisor.ask(f"advance {math.ceil(seconds(time) * 1_000)} {' '.join(held_leases)}")

    def start(self) -> None:
        """Start all nodes that are down; return when all serve."""
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.start()

    def reset(self) -> None:
        """Start all nodes, and remove all keys, quotas and users, which also releases locks. Revisions continue.

        Raises RequestError if a write check refuses to delete the keys.
        """
        self.start()
        wait_for(self._is_empty, "the removal of all keys")
        for quota in self.client.quotas():
            self.client.remove_quota(quota.prefix)
        while self._users:
            name, client = self._users.popitem()
            client.close()
            self._manage("DELETE", f"/v1/names/{quote(name, safe='')}")

    def _is_empty(self) -> bool:
        """Delete one batch of keys, and return whether the store is now empty."""
        try:
            return not self._request(self.nodes[0].url, "DELETE", f"/v1/kv?all=true&limit={_DELETE_LIMIT}")["more"]
        except RequestError as error:
            if error.retryable or error.outcome == "unknown":
                return False
            raise

    def _manage(self, method: str, path: str, document: Any = None) -> Any:
        """Send a request to the management listener of the first node that is running."""
        *others, last = self._management_urls
        for url in others:
            with suppress(ConnectionRefusedError):
                return self._request(url, method, path, document)
        return self._request(last, method, path, document)

    def _request(self, url: str, method: str, path: str, document: Any = None) -> Any:
        """Send a request as an admin, and return the JSON of its response, if any. Raises RequestError or OSError."""
        headers = {} if document is None else {"Content-Type": "application/json"}
        if self.token_file:
            headers["Authorization"] = f"Bearer {Path(self.token_file).read_text()}"
        with closing(HTTPConnection(url.partition("://")[2])) as connection:
            connection.request(method, path, None if document is None else json.dumps(document), headers)
            response = connection.getresponse()
            body = response.read()
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise error_of(response.status, body)
        return json.loads(body or "null")


def _variables_of(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the environment variables that give a node these options."""
    variables = {variable(tuple(key.split("."))): _as_text(value) for key, value in options.items()}
    if options:
        # The options may select a plugin that imports the application, which only the test's own path may reach.
        variables["PYTHONPATH"] = os.pathsep.join(str(Path(each).resolve()) for each in sys.path)
    return variables


def _as_text(value: Any) -> str:
    if isinstance(value, list | tuple):
        return ",".join(map(_as_text, value))
    if isinstance(value, Path):
        # The nodes run in another directory.
        return str(value.resolve())
    return json.dumps(value) if isinstance(value, bool | dict) else str(value)


class _SupervisorProcess:
    """The process that runs the nodes (supervisor.py). It has its own session, so Ctrl-C does not reach it. It ends
    when its standard input closes, however this process ended."""

    def __init__(self, count: int, options: Mapping[str, Any]) -> None:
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
            env={**environ, **FAST_SETTINGS, **_variables_of(options)},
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
