"""The access token with which a call or a lease began, and to which it keeps when the token file changes.

A new token may be another user's. Idempotency keys and leases belong to a user, so with that token a retry could be
applied twice, and a renewal would be refused.

The earlier token may be an admin's, so a new call uses it only for a lease that the client took with it:

- Renewals and releases always carry that token (`Call.credential`).
- A call whose writes all put keys on such a lease tries the newest token first, so that the node checks the new
  user's permissions on the keys. It changes to the earlier token if only the lease is refused (`Call.lease_owner`).
"""

from __future__ import annotations

__all__ = ["Credential"]


class Credential:
    """A bearer token, shared by the calls and leases that began with it. An empty token sends no header."""

    __slots__ = ("head",)

    def __init__(self, token: str) -> None:
        self.head = f"authorization: Bearer {token}\r\n" if token else ""
        """The header line. Once a node has refused the token, `Nodes.replace_refused_token` changes it."""
