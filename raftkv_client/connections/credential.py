"""The access token with which a call or a lease began, and to which it keeps when the token file changes.

A new token may be another user's. Idempotency keys and leases belong to a user, so with that token a retry could be
applied twice, and a renewal would be refused.
"""

from __future__ import annotations

__all__ = ["Credential"]


class Credential:
    """A bearer token, shared by the calls and leases that began with it. An empty token sends no header."""

    __slots__ = ("head",)

    def __init__(self, token: str) -> None:
        self.head = f"authorization: Bearer {token}\r\n" if token else ""
        """The header line. Once a node has refused the token, `Nodes.replace_refused_token` changes it."""
