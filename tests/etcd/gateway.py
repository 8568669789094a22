"""Calls the JSON gateway of etcd or RaftKV."""

from __future__ import annotations

import base64
import json
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from raftkv_testing.deployment import DEADLINE_S


def text(data: bytes) -> str:
    """Encode bytes for the gateway."""
    return base64.b64encode(data).decode()


class Gateway:
    """One connection to a JSON gateway."""

    def __init__(self, url: str) -> None:
        self._address = url.removeprefix("http://")
        self._connection = HTTPConnection(self._address, timeout=DEADLINE_S)

    def post(self, path: str, body: Any, token: str = "") -> tuple[int, Any]:
        self._connection.request("POST", path, json.dumps(body), {"authorization": token} if token else {})
        answer = self._connection.getresponse()
        return answer.status, json.load(answer)

    def events(self, create: Any, until: int) -> list[Any]:
        """Watch until an event of revision `until` has arrived."""
        events: list[Any] = []
        with closing(HTTPConnection(self._address, timeout=DEADLINE_S)) as connection:
            connection.request("POST", "/v3/watch", json.dumps({"create_request": create}))
            with connection.getresponse() as answer:
                while not events or int(events[-1]["kv"]["mod_revision"]) < until:
                    result = json.loads(answer.readline())["result"]
                    assert not result.get("canceled"), result
                    events += result.get("events", ())
        return events

    def close(self) -> None:
        self._connection.close()
