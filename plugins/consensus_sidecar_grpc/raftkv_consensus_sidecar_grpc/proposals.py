"""Send entries to the leader's log.

The response gives an entry's position in the leader's log, or says that no log has it. Without a response, the entry
may be in a log or still get there, but only with the term in which it was sent to that leader. The node then works
out whether it was applied.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.proto_conversion import position_of, timeout_ms
from raftkv_consensus_sidecar_grpc.session import CallFailed, Session
from raftkv_core.commands import check_entry
from raftkv_core.errors import MachineFault, NotApplied, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import ConsensusContext, Position

__all__ = ["Proposals"]


class Proposals:
    """Submits proposed log entries to the sidecar, each at once, because the node has batched them already.

    The callback `serving` returns the running sidecar's session, or raises Unavailable.
    """

    def __init__(self, context: ConsensusContext, serving: Callable[[], Session]) -> None:
        self._context = context
        self._require_session = serving
        self.sent = 0
        """Entries submitted since the start."""

    async def submit(self, entry: bytes, timeout_s: float) -> Position:
        """Propose one entry through the Raft sidecar process, and return its position in the leader's log.

        Raises NotApplied or Unavailable if no log has the entry, and OutcomeUnknown if it may still be committed.
        """
        try:
            check_entry(entry)
        except MachineFault as error:
            raise NotApplied(str(error), retryable=False) from error

        session = self._require_session()
        deadline_ns = int((self._context.clock.monotonic() + timeout_s) * 1e9)
        request = pb.SubmitRequest(entries=[entry], timeout_ms=timeout_ms(timeout_s), until_ns=deadline_ns)
        self.sent += 1
        try:
            response = await session.call_framed(pb.FRAME_SUBMIT, request, pb.SubmitResponse, timeout_s)
        except CallFailed as error:
            if error.refused:
                raise Unavailable(str(error)) from error
            raise OutcomeUnknown(str(error)) from error

        (result,) = response.results
        if result.outcome == pb.OUTCOME_NOT_APPLIED:
            raise Unavailable(result.reason, retryable=result.retryable)
        is_position_known = result.position.term != 0
        if not is_position_known:
            raise OutcomeUnknown(result.reason)
        return position_of(result.position)
