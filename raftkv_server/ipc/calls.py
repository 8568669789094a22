"""Less frequent requests on the node socket: status, members, and reads for workers that cannot read storage.

Each method has a name and a type for its arguments. The result is sent as msgpack, and the caller
(`raftkv_server.frontend.worker`) knows its type.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.consensus import Level, Member
from raftkv_core.interfaces.transport import Finding, ReadInfo, Store
from raftkv_core.values import Outcome
from raftkv_server.ipc.frames import UNDECODABLE

__all__ = [
    "CHANGES",
    "AdvertiseCall",
    "AuditCall",
    "Calls",
    "ChangesCall",
    "FindingsCall",
    "FloorCall",
    "GetCall",
    "GetRowsCall",
    "HistoryCall",
    "LeaseCall",
    "LeasesCall",
    "MemberCall",
    "MetricsCall",
    "NoArguments",
    "NodeCall",
    "QueryCall",
    "RangeCall",
    "RoomCall",
    "RowStore",
    "TimeCall",
    "TransportCall",
    "UnconfirmedCall",
    "UsersCall",
]


CHANGES: Final = frozenset({"add_member", "remove_member", "transfer_leadership", "seal"})
"""Methods that change something. If such a call fails, its outcome is unknown."""


class NoArguments(Struct, array_like=True, frozen=True):
    pass


class GetCall(Struct, array_like=True, frozen=True):
    key: bytes
    level: Level
    revision: int | None
    min_revision: int | None
    max_lag_s: float | None


class GetRowsCall(Struct, array_like=True, frozen=True):
    """Reads the newest records of all keys requested at the same level in one iteration of the worker's event
    loop."""

    keys: list[bytes]
    level: Level


class MetricsCall(Struct, array_like=True, frozen=True):
    transport: str
    figures: dict[str, float]


class FindingsCall(Struct, array_like=True, frozen=True):
    source: str
    findings: list[Finding]


class AdvertiseCall(Struct, array_like=True, frozen=True):
    transport: str
    urls: list[str]


class TransportCall(Struct, array_like=True, frozen=True):
    transport: str


class RangeCall(Struct, array_like=True, frozen=True):
    start: bytes
    end: bytes | None
    level: Level
    revision: int | None
    min_revision: int | None
    max_lag_s: float | None
    limit: int
    keys_only: bool
    count: bool
    reverse: bool
    bytes_max: int | None


class QueryCall(Struct, array_like=True, frozen=True):
    command: bytes


class FloorCall(Struct, array_like=True, frozen=True):
    revision: int


class ChangesCall(Struct, array_like=True, frozen=True):
    after: int
    start: bytes
    end: bytes | None
    limit: int
    from_compacted: bool = False


class HistoryCall(Struct, array_like=True, frozen=True):
    key: bytes
    before: int | None
    limit: int


class RoomCall(Struct, array_like=True, frozen=True):
    revision: int


class TimeCall(Struct, array_like=True, frozen=True):
    time_ms: int


class LeaseCall(Struct, array_like=True, frozen=True):
    lease: int
    level: Level
    owner: str | None = None


class LeasesCall(Struct, array_like=True, frozen=True):
    first: int
    limit: int
    level: Level
    owner: str | None = None


class UsersCall(Struct, array_like=True, frozen=True):
    known: int
    follower: int


class UnconfirmedCall(Struct, array_like=True, frozen=True):
    number: int


class AuditCall(Struct, array_like=True, frozen=True):
    event: dict[str, str | int | None]


class MemberCall(Struct, array_like=True, frozen=True):
    node_id: str
    address: str


class NodeCall(Struct, array_like=True, frozen=True):
    node_id: str | None


class RowStore(Store, Protocol):
    """A store that can also read many keys at once, and outcomes by their idempotency keys."""

    async def get_rows(
        self, keys: Sequence[bytes], *, level: Level, timeout_s: float
    ) -> tuple[ReadInfo, list[bytes | None]]:
        """Return the newest encoded records of `keys`, from one snapshot; None for a key that does not exist. The
        result is cut to what fits into one answer, but has at least the first."""

    async def recall(self, command: bytes) -> Outcome | None:
        """See `raftkv_server.node.writes.recall`."""


class Sealer(Protocol):
    """Seals the store; see `raftkv_server.node.writes.sealing`."""

    async def now(self) -> Any: ...

    async def seal(self, timeout_s: float) -> Any: ...


class Calls:
    """Runs calls on a store. The fields of a call match the parameters of the store's method."""

    def __init__(self, store: RowStore, sealing: Sealer | None = None) -> None:
        """Only a complete node has `sealing`."""
        self._store = store
        decoder = msgspec.msgpack.Decoder
        self._methods: dict[str, tuple[msgspec.msgpack.Decoder[Any], Callable[..., Awaitable[Any]]]] = {
            "get": (decoder(GetCall), store.get),
            "get_rows": (decoder(GetRowsCall), store.get_rows),
            "get_many": (decoder(GetRowsCall), store.get_many),
            "tell_figures": (decoder(MetricsCall), _untimed(store.tell_figures)),
            "tell_findings": (decoder(FindingsCall), _untimed(store.tell_findings)),
            "advertise": (decoder(AdvertiseCall), _untimed(store.advertise)),
            "client_urls": (decoder(TransportCall), _untimed(store.client_urls)),
            "range": (decoder(RangeCall), store.range),
            "query": (decoder(QueryCall), store.query),
            "recall": (decoder(QueryCall), _untimed(store.recall)),
            "lease": (decoder(LeaseCall), store.lease),
            "leases": (decoder(LeasesCall), store.leases),
            "changes": (decoder(ChangesCall), _untimed(store.changes)),
            "history": (decoder(HistoryCall), store.history),
            "history_room": (decoder(RoomCall), store.history_room),
            "revision_at": (decoder(TimeCall), store.revision_at),
            "raise_floor": (decoder(FloorCall), _untimed(store.raise_floor)),
            "names": (decoder(UsersCall), _untimed(store.names)),
            "names_unconfirmed": (decoder(UnconfirmedCall), store.names_unconfirmed),
            "audit": (decoder(AuditCall), _untimed(store.audit)),
            "status": (decoder(NoArguments), _untimed(store.status)),
            "statuses": (decoder(NoArguments), _untimed(store.statuses)),
            "members": (decoder(NoArguments), self._members),
            "add_member": (decoder(MemberCall), self._add_member),
            "remove_member": (decoder(NodeCall), store.remove_member),
            "transfer_leadership": (decoder(NodeCall), store.transfer_leadership),
        }
        if sealing is not None:
            self._methods["seal"] = (decoder(NoArguments), sealing.seal)
            self._methods["sealed"] = (decoder(NoArguments), _untimed(sealing.now))

    async def run(self, method: str, arguments: msgspec.Raw, timeout_s: float) -> Any:
        """Run a method. Raises InvalidRequest if the method is unknown or its arguments are malformed, and all errors
        of the method."""
        if method not in self._methods:
            raise InvalidRequest(
                f"the node does not know method {method!r}: it runs an older release; restart it",
                code="unknown_method",
            )
        decoder, function = self._methods[method]
        try:
            call = decoder.decode(arguments)
        except UNDECODABLE as error:
            raise InvalidRequest(f"{method}: {error}", code="malformed") from error
        return await function(**msgspec.structs.asdict(call), timeout_s=timeout_s)

    async def _members(self, timeout_s: float) -> Any:  # noqa: ARG002
        return list(await self._store.members())

    async def _add_member(self, node_id: str, address: str, timeout_s: float) -> None:
        await self._store.add_member(Member(node_id, address), timeout_s=timeout_s)


def _untimed(method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Adapt a method that takes no timeout."""
    return lambda timeout_s, **arguments: method(**arguments)  # noqa: ARG005
