"""The legacy gRPC write API of RaftKV's predecessor: `Command` messages sent with `RaftNode.Propose`.

The sidecar passes them to the node unchanged. Only the node encodes commands, and its proposer treats these like
those of any client.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final

from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_core import commands
from raftkv_core.errors import InvalidRequest, RequestError
from raftkv_core.values import raise_for_status

__all__ = ["Tokens", "propose"]

TIMEOUT_S: Final = 5.0
"""Timeout for a caller without a deadline."""
RESPONSE_MARGIN_S: Final = 0.1
"""Time reserved for the outcome to reach the caller before its deadline."""


class Tokens:
    """The tokens that callers must send in their metadata, as `authorization: Bearer TOKEN`."""

    def __init__(self, path: str) -> None:
        """Load the token file. Raises ConfigError if it contains no token."""
        from raftkv_server.auth import TokenFile  # noqa: PLC0415  (slow, and seldom needed)

        self._file = TokenFile(Path(path))

    def refusal(self, metadata: Iterable[tuple[str, str | bytes]]) -> str:
        """Return why a call's bearer token is rejected, or "" if it is valid."""
        scheme, _, token = str(dict(metadata).get("authorization", "")).partition(" ")
        if scheme.lower() != "bearer":
            return "this node requires a token: send the metadata `authorization: Bearer TOKEN`"
        return "" if self._file.allows(token.strip().encode()) else "unknown token"


async def propose(
    send: Callable[[bytes, float], Awaitable[commands.Outcome]], command: pb.Command, left_s: float | None
) -> pb.ApplyResponse:
    """Propose a command and return its outcome. `left_s` is the time until the caller gives up; None if it never
    does."""
    timeout_s = TIMEOUT_S if left_s is None else max(0.001, min(TIMEOUT_S, left_s - RESPONSE_MARGIN_S))
    try:
        raise_for_status(await send(_encode_command(command), timeout_s))
    except RequestError as error:
        unknown = error.outcome == "unknown"
        return pb.ApplyResponse(outcome=pb.OUTCOME_UNKNOWN if unknown else pb.OUTCOME_NOT_APPLIED, error=str(error))
    return pb.ApplyResponse(success=True, outcome=pb.OUTCOME_DONE)


def _encode_command(command: pb.Command) -> bytes:
    """Encode a command for the node. Raises InvalidRequest."""
    if command.data:
        raise InvalidRequest("the field `data` is not used; send the value in the field `value`")
    if command.op == "SET":
        return commands.put(command.key.encode(), command.value.encode())
    if command.op == "DELETE":
        return commands.delete(command.key.encode())
    raise InvalidRequest(f"op must be SET or DELETE, not {command.op!r}")
