"""The access token with which a call or a lease began, and to which it keeps when the token file changes.

A new token may be another user's. Idempotency keys and leases belong to a user, so with that token a retry could be
applied twice, and a renewal would be refused.
"""

from __future__ import annotations

import json
from urllib.parse import parse_qs

from raftkv_client.connections.http_codec import Request

__all__ = ["Credential", "list_leases"]


class Credential:
    """A bearer token, shared by the calls and leases that began with it. An empty token sends no header."""

    __slots__ = ("head",)

    def __init__(self, token: str) -> None:
        self.head = f"authorization: Bearer {token}\r\n" if token else ""
        """The header line. Once a node has refused the token, `Nodes.replace_refused_token` changes it."""


def list_leases(request: Request) -> list[str]:
    """Return the ids of the leases that a request acts on, or attaches keys to."""
    path, _, query = request.target.partition("?")
    if path == "/v1/txn":
        transaction = json.loads(request.body)
        operations = [each for branch in ("then", "else") for each in transaction.get(branch) or ()]
        return [each["lease"] for each in operations if each.get("lease")]
    if path.startswith("/v1/leases/"):
        return [path.removeprefix("/v1/leases/")]
    return parse_qs(query).get("lease", [])
