"""Sends an import to the HTTP API."""

from __future__ import annotations

import http.client
from contextlib import suppress
from typing import Any

from plugins.transport_http_falcon.tests.conftest import Answer, Endpoint, read_answer
from raftkv_testing.deployment import DEADLINE_S

LINES = {"Content-Type": "application/x-ndjson"}


def load(server: Endpoint, body: Any, path: str = "/v1/import", **headers: str) -> Answer:
    """POST an import; a body that is not bytes is sent in chunks."""
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=DEADLINE_S)
    try:
        with suppress(ConnectionError):  # who refuses a line does not wait for the rest
            connection.request("POST", path, body, {**LINES, **headers})
        return read_answer(connection.getresponse())
    finally:
        connection.close()
