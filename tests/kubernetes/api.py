"""A small client of Kubernetes' API. It is quicker than kubectl, and shows statuses and watches as they are."""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPResponse, HTTPSConnection
from typing import Any

from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.support.apiserver import Apiserver

CONFIGMAPS = "/api/v1/namespaces/default/configmaps"
PATIENCE_S = 5 * DEADLINE_S
PAUSE_S = 0.25
"""Between two looks at the API. More of them would slow down what is awaited."""
REUSE_S = 30.0
"""How long after a request its connection is used again. An apiserver closes one that is idle for 90 s."""


class ApiError(Exception):
    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text[:600]}")
        self.status = status


class Api:
    """One connection to an apiserver; use one for each thread."""

    def __init__(self, server: Apiserver) -> None:
        self.server = server
        trust = ssl.create_default_context(cafile=server.folder / "ca.pem")
        self._connection = HTTPSConnection("127.0.0.1", server.port, context=trust, timeout=2 * PATIENCE_S)
        self._used_at = time.monotonic()

    def close(self) -> None:
        self._connection.close()

    def open(self, method: str, path: str, body: Any = None) -> HTTPResponse:
        """Raises ApiError unless the request succeeds."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.server.token}", "Content-Type": kind}
        if time.monotonic() - self._used_at > REUSE_S:
            self._connection.close()  # the next request opens it again
        self._used_at = time.monotonic()
        self._connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = self._connection.getresponse()
        if response.status >= 300:
            raise ApiError(response.status, response.read().decode(errors="replace"))
        return response

    def get(self, path: str) -> Any:
        return json.load(self.open("GET", path))

    def create(self, path: str, name: str, **fields: Any) -> Any:
        return json.load(self.open("POST", path, {"metadata": {"name": name}, **fields}))

    def patch(self, path: str, changes: Any) -> Any:
        return json.load(self.open("PATCH", path, changes))

    def delete(self, path: str) -> Any:
        return json.load(self.open("DELETE", path))

    def status_of(self, path: str) -> int:
        try:
            self.get(path)
        except ApiError as error:
            return error.status
        return 200

    def names(self, path: str) -> set[str]:
        return {each["metadata"]["name"] for each in self.get(path)["items"]}

    def cached_names(self, path: str) -> set[str] | None:
        """Return the names in the apiserver's cache; None while it rebuilds that cache, or cannot reach the store."""
        try:
            return self.names(f"{path}?resourceVersion=0")
        except ApiError as error:
            if error.status == 429 or error.status >= 500:
                return None
            raise

    def namespace(self, name: str) -> str:
        """Create one, and return its path."""
        self.create("/api/v1/namespaces", name)
        return f"/api/v1/namespaces/{name}"

    def events(self, path: str) -> Iterator[Any]:
        """Yield the events of a watch, which has a connection of its own."""
        with closing(Api(self.server)) as api, api.open("GET", path) as response:
            yield from map(json.loads, response)

    def metrics(self, prefix: str) -> dict[str, float]:
        lines = self.open("GET", "/metrics").read().decode().splitlines()
        rows = (line.rsplit(" ", 1) for line in lines if line.startswith(prefix))
        return {name: float(value) for name, value in rows}

    def fill(self, path: str, count: int, *, clients: int = 4, **fields: Any) -> None:
        """Create the objects c00000, c00001 and so on."""

        def some(first: int) -> None:
            with closing(Api(self.server)) as api:
                for number in range(first, count, clients):
                    api.create(path, f"c{number:05}", **fields)

        with ThreadPoolExecutor(clients) as pool:
            list(pool.map(some, range(clients)))


def poll_slowly(condition: Callable[[], Any], what: str) -> None:
    """Wait for something that takes Kubernetes seconds."""
    wait_for(condition, what, PATIENCE_S, interval_s=PAUSE_S)
