"""The messages between a worker and its node on the node socket.

A frame carries all messages that one side sends in one iteration of its event loop. A frame to the node is a list of
messages. A frame to a worker begins with the position of the node's store, so that each response tells the worker
when it must reopen storage because the store was replaced (a new *generation*):

    worker → node   [message, …]
    node → worker   [index, term, generation, [message, …], the remaining fields of `NodeFrame`]

The first frame of a connection is a single `Hello`, whose shape never changes. Everything else may change with
`PROTOCOL`. The worker chooses the ids; a batch of commands takes consecutive ones.

All fields that the node reads have closed types, so a worker's bytes can decode only to these shapes: there are no
extension types and no unlimited nesting.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct

from raftkv_core import errors
from raftkv_core.errors import Compacted, RequestError, Unavailable
from raftkv_core.values import ChangesPage, LeaderState, Outcome, Standing
from raftkv_server.reads.changed_revisions import RevisionSpan
from raftkv_server.reads.overlay import Overlay, Place

__all__ = [
    "CALLS_PROTOCOL",
    "FRAME_BYTES_MAX",
    "FRAME_BYTES_TARGET",
    "PROTOCOL",
    "Applied",
    "Awaited",
    "BarrierRequest",
    "Call",
    "Cancel",
    "Changed",
    "Chunk",
    "Credit",
    "Failed",
    "Hello",
    "News",
    "NodeFrame",
    "NodeMessage",
    "Outcomes",
    "Propose",
    "Reached",
    "Refusal",
    "Result",
    "Subscribe",
    "Watch",
    "Watching",
    "Welcome",
    "WorkerMessage",
    "from_error",
    "to_error",
]

PROTOCOL: Final = 3
CALLS_PROTOCOL: Final = 1
"""The first release's protocol. It is enough for clients without watches, so that a newly installed command line can
still use a node that was not restarted yet, for example to back it up."""


FRAME_BYTES_TARGET: Final = 4 << 20
"""Messages that need more than this are split into several frames."""

FRAME_BYTES_MAX: Final = 128 << 20
"""Maximum frame size; a longer frame closes the connection.

The longest possible frame holds a page of changes, which cannot end within a revision: a lease's expiry removes up to
48 MiB of records, and as much again in keys.
"""


class Hello(Struct, array_like=True, tag=0, frozen=True):
    """The first message of a worker. The node refuses it if the protocol or the node id does not match."""

    protocol: int
    node_id: str
    pid: int
    version: str


class Propose(Struct, array_like=True, tag=1, frozen=True):
    """Commands of one loop iteration with the same timeout. The n-th has the id `first_id + n`."""

    first_id: int
    timeout_ms: int
    commands: list[bytes]
    sent_s: float = 0.0
    """Start of the timeout, by `pause_detector.boottime`, however late the node reads the message.

    With 0, it starts on receipt.
    """


class BarrierRequest(Struct, array_like=True, tag=2, frozen=True):
    """A worker's ReadIndex request; the reply is `Reached`. With `lease`, the leader's lease is enough."""

    id: int
    timeout_ms: int
    lease: bool
    places: Sequence[Place] = ()
    """The keys or ranges to read. If only their newest records are needed, the reply may be an `Overlay`."""
    stale: bool = False
    """Whether this is a stale read, which the node serves from its applied state. Requires `places`."""


class Subscribe(Struct, array_like=True, tag=3, frozen=True):
    """A worker's request to start or stop notifications (`News`) of new revisions.

    The current revision is sent first.
    """

    on: bool


class Call(Struct, array_like=True, tag=4, frozen=True):
    """A generic RPC to the node process. The method's `MethodCall` class decodes `arguments`."""

    id: int
    timeout_ms: int
    method: str
    arguments: msgspec.Raw


class Credit(Struct, array_like=True, tag=5, frozen=True):
    """Flow control: allows the node to send `bytes` more bytes of the snapshot transfer `id`."""

    id: int
    bytes: int


class Cancel(Struct, array_like=True, tag=6, frozen=True):
    """Cancels the call or snapshot transfer `id`, whose caller is gone."""

    id: int


class Watch(Struct, array_like=True, tag=7, frozen=True):
    """A worker's request to start watching the key ranges in `begin`, and to stop watching those in `end`.

    The node confirms it with `Watching`.
    """

    begin: list[tuple[bytes, bytes | None]]
    end: list[tuple[bytes, bytes | None]]
    wants_progress: bool = False
    """Whether the node should commit its newest revision soon, and send `Changed` for it."""


class Awaited(Struct, array_like=True, tag=8, frozen=True):
    """Notifies the node that a read waits for `revision`, so that it commits to storage at once if it is applied.

    The node sends `News` after each commit until that revision is visible.
    """

    revision: int


WorkerMessage = Hello | Propose | BarrierRequest | Subscribe | Call | Credit | Cancel | Watch | Awaited


class Welcome(Struct, array_like=True, tag=0, frozen=True):
    """The node's handshake reply that accepts a worker's `Hello`."""

    node_id: str
    pid: int
    version: str
    place: str = ""
    """Path and token of the memory where the node publishes its acknowledged index: see `acknowledged_index`."""
    token: bytes = b""


class Refusal(Struct, array_like=True, tag=1, frozen=True):
    """Rejects a `Hello`; the node then closes the connection."""

    reason: str


class Outcomes(Struct, array_like=True, tag=2, frozen=True):
    """The node's reply with the results of commands whose ids are consecutive, beginning with `first_id`."""

    first_id: int
    outcomes: list[Outcome]


class Failed(Struct, array_like=True, tag=3, frozen=True):
    """The same error for `count` consecutive requests, commands or others, beginning with `first_id`."""

    first_id: int
    count: int
    kind: str
    code: str
    retryable: bool
    message: str
    compacted: int = 0


class Reached(Struct, array_like=True, tag=4, frozen=True):
    """Reply to a `BarrierRequest`: the log index that the read must see.

    The index applies to the version of the store's files (generation) that the enclosing frame names.
    """

    id: int
    index: int | Overlay


class Result(Struct, array_like=True, tag=5, frozen=True):
    """The node's reply to the RPC `id`: the encoded return value, to be decoded as the method's result type."""

    id: int
    value: msgspec.Raw


class News(Struct, array_like=True, tag=6, frozen=True):
    """Notifies a worker of the latest revision committed to storage."""

    revision: int


class Chunk(Struct, array_like=True, tag=7, frozen=True):
    """A chunk of the snapshot transfer `id`. The last chunk has `more` set to false and may be empty."""

    id: int
    data: bytes
    more: bool


class Watching(Struct, array_like=True, tag=8, frozen=True):
    """Confirms a `Watch`: changes to its ranges above `revision` will be reported."""

    revision: int
    applied: int
    """The newest applied revision, which may not be committed to storage yet."""


class Changed(Struct, array_like=True, tag=9, frozen=True):
    """Notifies a worker that `revision` is committed to storage.

    `stretches` lists the revision intervals in which watched key ranges changed since the last such message.
    """

    revision: int
    stretches: list[RevisionSpan]


class Applied(Struct, array_like=True, tag=10, frozen=True):
    """Delivers a watched range's changes after revision `after` early, before they are committed to storage."""

    wanted: tuple[bytes, bytes | None]
    after: int
    page: ChangesPage


NodeMessage = Welcome | Refusal | Outcomes | Failed | Reached | Result | News | Chunk | Watching | Changed | Applied


class NodeFrame(Struct, array_like=True, frozen=True):
    """One frame from the node: the log position committed to storage, then the messages."""

    index: int
    term: int
    generation: int
    messages: list[NodeMessage]
    standing: Standing | None = None
    """Term, epoch id and compacted revision; None if unchanged since the connection's previous frame."""
    leader_state: LeaderState = LeaderState.PRESENT
    user_changes: int = 0
    """The version of the user list that the node has applied. The messages may carry data written after it."""
    impairment: str = ""


_KINDS: Final[dict[str, type[RequestError]]] = {
    name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, RequestError)
}


def from_error(first_id: int, count: int, error: RequestError) -> Failed:
    """Turn an error into a message that keeps its class, code and text. A plugin's own class is sent as its base
    class in `raftkv_core.errors`."""
    kind = next(each.__name__ for each in type(error).__mro__ if _KINDS.get(each.__name__) is each)
    compacted = error.compacted if isinstance(error, Compacted) else 0
    return Failed(first_id, count, kind, error.code, error.retryable, str(error), compacted)


def to_error(failed: Failed) -> RequestError:
    """Turn a message into a new exception. Each waiter gets its own, because an exception raised in several tasks
    collects all their tracebacks."""
    kind = _KINDS.get(failed.kind, Unavailable)
    error = kind(failed.message, code=failed.code, retryable=failed.retryable)
    if isinstance(error, Compacted):
        error.compacted = failed.compacted
    return error


def pack(value: Any) -> msgspec.Raw:
    """Encode a value for `Call.arguments` or `Result.value`."""
    return msgspec.Raw(msgspec.msgpack.encode(value))
