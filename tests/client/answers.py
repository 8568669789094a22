"""Answers for a stand-in of a node to give."""

from __future__ import annotations

import json

from raftkv_client.connections.http_codec import Response


def answer(
    status: int, code: str = "", outcome: str = "not_applied", *, retryable: bool = False, **details: str
) -> Response:
    made = Response()
    made.status = status
    problem = {"code": code, "detail": code, "outcome": outcome, "retryable": retryable, **details}
    made.body += json.dumps(problem).encode()
    return made


NO_LEADER = answer(503, "unavailable", retryable=True)
