"""Messages between members, as msgpack arrays: `[kind, fields...]`. No other message is accepted."""

from __future__ import annotations

from typing import Final

import msgspec

from raftkv_core.interfaces.consensus import Entry

__all__ = [
    "DECODER",
    "Ack",
    "Answer",
    "Append",
    "Beat",
    "Change",
    "Commit",
    "Forward",
    "Mark",
    "MembersAsked",
    "Message",
    "Newer",
    "PreVote",
    "PreVoted",
    "Question",
    "ReadIndex",
    "Takeover",
    "Vote",
    "VoteRequest",
]


class _Message(msgspec.Struct, array_like=True, gc=False):
    pass


class Mark(msgspec.Struct, array_like=True, frozen=True):
    """The newest committed entry that a member is known to have in a data directory; see rollback_detection.py."""

    directory_id: str
    index: int
    term: int
    is_synced: bool
    """False if the member ran with `sync = false`."""


class Append(_Message, tag="append"):
    """Entries to append after a position, or none as a heartbeat. The response echoes `round`."""

    term: int
    round: int
    prev_index: int
    prev_term: int
    commit: int
    entries: list[Entry]
    marks: dict[str, Mark] | None = None
    """The leader's marks by node id, about once a second."""


class Beat(_Message, tag="beat"):
    """A heartbeat without log positions, sent to confirm reads and to a peer that is receiving a snapshot."""

    term: int
    round: int


class Commit(_Message, tag="commit"):
    """The leader's commit index, for peers that have the entries. It needs no response and may be lost."""

    term: int
    index: int


class Ack(_Message, tag="ack"):
    """A follower's response to the leader's entries or heartbeat.

    If `matched`, the follower's log durably matches the leader's up to `index`. Otherwise the follower needs entries
    from `index` on; 0 requests nothing.
    """

    term: int
    round: int
    matched: bool
    index: int


class Newer(_Message, tag="newer"):
    """Notifies a peer that its term is stale."""

    term: int


class PreVote(_Message, tag="prevote"):
    """Asks whether the receiver would vote for the sender in this term. Changes no state."""

    term: int
    last_index: int
    last_term: int


class PreVoted(_Message, tag="prevoted"):
    term: int


class VoteRequest(_Message, tag="vote"):
    """Raft's RequestVote.

    With `takeover`, it is part of a leadership transfer, so a live leader is no reason to reject.
    """

    term: int
    last_index: int
    last_term: int
    takeover: bool


class Vote(_Message, tag="voted"):
    term: int


class Takeover(_Message, tag="takeover"):
    """Raft's TimeoutNow: tells a member to campaign at once, during a leadership transfer."""

    term: int


class Forward(_Message, tag="forward"):
    """An entry for the leader of `term`, sent at most once and refused in any other term."""

    id: int
    term: int
    data: bytes


class ReadIndex(_Message, tag="read"):
    """Requests the log index that must be applied before a read is served."""

    id: int
    lease: bool
    timeout_ms: int
    term: int
    """The sender's term after the read had begun."""


class Change(_Message, tag="change"):
    """Asks the leader to add or remove a member, or to transfer leadership, where an empty `node_id` means any
    member."""

    id: int
    what: str
    node_id: str
    address: str
    timeout_ms: int


class MembersAsked(_Message, tag="members"):
    """Requests the members' status from the leader, or a node's description from any member.

    A negative id, `~id` of the request, selects the description.
    """

    id: int


class Question(_Message, tag="question"):
    """A request of one node to another (`Consensus.ask_member`)."""

    id: int
    data: bytes


class Answer(_Message, tag="answer"):
    """The response to the request with the same id. `refused` says why nothing was done; `code` is the error code."""

    id: int
    index: int
    term: int
    refused: str
    code: str
    data: bytes = b""


Message = (
    Append
    | Beat
    | Commit
    | Ack
    | Newer
    | PreVote
    | PreVoted
    | VoteRequest
    | Vote
    | Takeover
    | Forward
    | ReadIndex
    | Change
    | MembersAsked
    | Question
    | Answer
)
DECODER: Final[msgspec.msgpack.Decoder[list[Message]]] = msgspec.msgpack.Decoder(list[Message])
