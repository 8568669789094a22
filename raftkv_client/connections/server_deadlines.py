"""Sets server-side deadlines on writes, so that a rejection arrives before the client times out.

A node without a leader holds a write until the request's deadline, and only then responds that it was not applied. A
client that times out earlier must report an unknown outcome.
"""

from __future__ import annotations

import re
from typing import Final

from raftkv_client.connections.http_codec import Request

__all__ = ["NODE_TIMEOUT_S", "PATIENCE", "REFUSAL_S", "retry_needs_s", "with_deadline"]

NODE_TIMEOUT_S: Final = 5.0
"""The default of the nodes' `limits.request_timeout_s`."""
PATIENCE: Final = 1.1
"""The ratio of the client's timeout to the node's."""
REFUSAL_S: Final = NODE_TIMEOUT_S * PATIENCE
"""The attempt timeout from which a write is sent without `timeout_s`, as the node's default expires in time.

Parsing that parameter would slow down every write.
"""
_DEADLINE_MIN_S: Final = 0.4
_ROUND_TRIP_S: Final = 0.1
_TAKES_DEADLINE: Final = r"/v1/(kv|counters|txn|revert|leases|quotas|settings|compact)\b"
"""The routes that know `timeout_s`. Those of locks refuse it."""


def with_deadline(request: Request, attempt_s: float) -> Request:
    """Add a server-side `timeout_s` slightly below the client's `attempt_s`, if the route supports it."""
    if not re.match(_TAKES_DEADLINE, request.target):
        return request
    margin_s = min(REFUSAL_S - NODE_TIMEOUT_S, attempt_s / 4)
    separator = "&" if "?" in request.target else "?"
    target = f"{request.target}{separator}timeout_s={attempt_s - margin_s:.4f}"
    return Request(request.method, target, request.headers, request.body)


def retry_needs_s(request: Request, refused_after_s: float) -> float:
    """Return the minimum time that a retry needs to receive a definite rejection, given how long the last one
    took.
    """
    longest_s = _DEADLINE_MIN_S if re.match(_TAKES_DEADLINE, request.target) else NODE_TIMEOUT_S
    return min(refused_after_s, longest_s) * PATIENCE + _ROUND_TRIP_S
