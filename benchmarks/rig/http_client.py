"""A bare client of RaftKV's HTTP API, which costs the measuring process little."""

from __future__ import annotations

import http.client
import json
from typing import Any


class Client:
    """A client with one connection."""

    def __init__(self, url: str) -> None:
        self._connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)

    def ask(self, method: str, path: str, body: Any = b"") -> Any:
        """Send a request, and return the decoded JSON response, if any.

        `body` is bytes, or a dict to send as JSON.
        """
        is_document = isinstance(body, dict)
        headers = {"Content-Type": "application/json"} if is_document else {}
        self._connection.request(method, path, json.dumps(body) if is_document else body, headers)
        reply = self._connection.getresponse()
        said = reply.read()
        if reply.status >= 300:
            raise SystemExit(f"{method} {path} returned {reply.status}: {said.decode()}")
        return json.loads(said) if said else None
