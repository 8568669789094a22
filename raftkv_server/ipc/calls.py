"""The table of the less frequent requests on the node socket: status, members, and reads for workers.

    record, info = await client.call(GetCall(b"a", "stale", None, None, None), timeout_s)

Each class is one method of the store: its name, its arguments and the type of its result. Both sides of the socket
derive their encoding from it. A node of an earlier release may respond, so a new argument goes last, with a default.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from typing import Any, ClassVar, Final, Generic, Protocol, TypeVar, get_args

import msgspec

from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.consensus import Level, Member, MemberStatus
from raftkv_core.interfaces.transport import Range, ReadInfo, Store, Usage
from raftkv_core.values import ChangesPage, Finding, History, Lease, NamesNews, Outcome, Quota, Record
from raftkv_server.ipc.frames import UNDECODABLE
from raftkv_server.rates.messages import Accountant, Use, Waiver

ResultT = TypeVar("ResultT")


class MethodCall(msgspec.Struct, Generic[ResultT], array_like=True):
    """The arguments of an RPC to the node process, named like the parameters of the method.

    Their types must be closed: no `Any`.
    """

    method: ClassVar[str]
    is_change: ClassVar[bool] = False
    """Whether the call modifies state. If such a call times out or loses its connection, its outcome is unknown."""

    def decode_result(self, result: msgspec.Raw) -> ResultT:
        decoder: msgspec.msgpack.Decoder[ResultT] = _result_decoder(self.method)
        return decoder.decode(result)


class GetCall(MethodCall[tuple[Record | None, ReadInfo]]):
    method = "get"
    key: bytes
    level: Level
    revision: int | None
    min_revision: int | None
    max_lag_s: float | None


class GetRowsCall(MethodCall[tuple[ReadInfo, list[bytes | None]]]):
    method = "get_rows"
    keys: list[bytes]
    level: Level


class GetManyCall(MethodCall[tuple[list[Record | None], ReadInfo]]):
    method = "get_many"
    keys: list[bytes]
    level: Level


class RangeCall(MethodCall[Range]):
    method = "range"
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


class QueryCall(MethodCall[Outcome]):
    method = "query"
    command: bytes


class RecallCall(MethodCall[Outcome | None]):
    method = "recall"
    command: bytes


class LeaseCall(MethodCall[tuple[Lease | None, ReadInfo]]):
    method = "lease"
    lease: int
    level: Level
    owner: str | None = None


class LeasesCall(MethodCall[tuple[list[Lease], ReadInfo]]):
    method = "leases"
    first: int
    limit: int
    level: Level
    owner: str | None = None


class ChangesCall(MethodCall[ChangesPage]):
    method = "changes"
    after: int
    start: bytes
    end: bytes | None
    limit: int
    from_compacted: bool = False


class HistoryCall(MethodCall[History]):
    method = "history"
    key: bytes
    before: int | None
    limit: int


class HistoryRoomCall(MethodCall[tuple[int, int]]):
    method = "history_room"
    revision: int


class QuotasCall(MethodCall[list[Quota]]):
    method = "quotas"
    level: Level


class UsageCall(MethodCall[Usage]):
    method = "usage"
    prefix: bytes
    after: bytes | None


class IncrementPageCall(MethodCall[bytes]):
    method = "increment_page"
    request: bytes


class RevisionAtCall(MethodCall[int]):
    method = "revision_at"
    time_ms: int
    strict: bool = False


class RaiseFloorCall(MethodCall[int]):
    method = "raise_floor"
    revision: int


class TellFiguresCall(MethodCall[None]):
    method = "tell_figures"
    transport: str
    figures: dict[str, float]


class TellFindingsCall(MethodCall[None]):
    method = "tell_findings"
    source: str
    findings: list[Finding]


class TellUseCall(MethodCall[None]):
    method = "tell_use"
    worker: int
    uses: list[Use]


class DrawCall(MethodCall[tuple[int, float]]):
    method = "draw"
    name: str
    kind: str
    rate: int
    owed: int


class CountWatchesCall(MethodCall[int]):
    method = "count_watches"
    worker: int
    name: str
    watches: int


class WaiveCall(MethodCall[Waiver]):
    method = "waive"
    command: bytes


class AdvertiseCall(MethodCall[None]):
    method = "advertise"
    transport: str
    urls: list[str]


class ClientUrlsCall(MethodCall[dict[str, list[str]]]):
    method = "client_urls"
    transport: str


class NamesCall(MethodCall[NamesNews]):
    method = "names"
    known: int
    follower: int


class NamesUnconfirmedCall(MethodCall[list[str]]):
    method = "names_unconfirmed"
    number: int


class AuditCall(MethodCall[None]):
    method = "audit"
    event: dict[str, str | int | None]


class StatusCall(MethodCall[dict[str, Any]]):
    method = "status"


class StatusesCall(MethodCall[dict[str, Any]]):
    method = "statuses"


class ScrubCall(MethodCall[None]):
    method = "scrub"


class MembersCall(MethodCall[list[MemberStatus]]):
    method = "members"


class AddMemberCall(MethodCall[None]):
    method = "add_member"
    is_change = True
    node_id: str
    address: str
    is_observer: bool = False


class RemoveMemberCall(MethodCall[None]):
    method = "remove_member"
    is_change = True
    node_id: str | None


class TransferLeadershipCall(MethodCall[None]):
    method = "transfer_leadership"
    is_change = True
    node_id: str | None


class SealCall(MethodCall[msgspec.Raw]):
    method = "seal"
    is_change = True


class SealedCall(MethodCall[msgspec.Raw]):
    method = "sealed"


_CALLS: Final[dict[str, Any]] = {call.method: call for call in MethodCall.__subclasses__()}
CHANGES: Final = frozenset(method for method, call in _CALLS.items() if call.is_change)


@cache
def _result_decoder(method: str) -> msgspec.msgpack.Decoder[Any]:
    (result,) = get_args(_CALLS[method].__orig_bases__[0])
    return msgspec.msgpack.Decoder(result)


class RowStore(Store, Accountant, Protocol):
    """The node's side of the worker RPCs: a `Store` plus batched reads, stored retry results and backup pages."""

    async def get_rows(
        self, keys: Sequence[bytes], *, level: Level, timeout_s: float
    ) -> tuple[ReadInfo, list[bytes | None]]:
        """Return the newest encoded records of `keys`, from one snapshot; None for a key that does not exist.

        The result is truncated to what fits into one response, but has at least the first key's record.
        """

    async def recall(self, command: bytes) -> Outcome | None:
        """Return the stored result of a command by its idempotency key; see `node/writes/idempotency_lookup.py`."""

    async def increment_page(self, request: bytes, *, timeout_s: float | None = None) -> bytes:
        """Return the next page of an incremental backup; see `fsm/snapshots/incremental_backup_pages.py`."""


class Sealer(Protocol):
    """Closes the Raft log to writes before a change of engine; see `raftkv_server.node.writes.sealing`."""

    async def now(self) -> Any: ...

    async def seal(self, timeout_s: float) -> Any: ...


class Calls:
    """Decodes workers' RPCs and dispatches them to the node's store."""

    def __init__(self, store: RowStore, sealing: Sealer | None = None) -> None:
        """Build the table that maps RPC names to the methods of `store`.

        `sealing` enables the RPCs `seal` and `sealed`, which stop all writes for a change of consensus engine and
        report that state. Only a fully assembled node provides it.
        """
        self._store = store
        self._methods = {method: _bind(store, method) for method in _CALLS if hasattr(RowStore, method)}
        self._methods.update(members=self._members, add_member=self._add_member)
        if sealing is not None:
            self._methods.update(seal=sealing.seal, sealed=_untimed(sealing.now))

    async def run(self, method: str, arguments: msgspec.Raw, timeout_s: float) -> Any:
        """Run a method. Raises InvalidRequest if the method is unknown or its arguments are malformed, and all errors
        of the method."""
        if method not in self._methods:
            raise InvalidRequest(
                f"the node does not know method {method!r}: it runs an older release; restart it",
                code="unknown_method",
            )
        try:
            call = msgspec.msgpack.decode(arguments, type=_CALLS[method])
        except UNDECODABLE as error:
            raise InvalidRequest(f"{method}: {error}", code="malformed") from error
        return await self._methods[method](**msgspec.structs.asdict(call), timeout_s=timeout_s)

    async def _members(self, timeout_s: float) -> Any:  # noqa: ARG002
        return list(await self._store.members())

    async def _add_member(self, node_id: str, address: str, is_observer: bool, timeout_s: float) -> None:
        await self._store.add_member(Member(node_id, address, is_observer=is_observer), timeout_s=timeout_s)


def _bind(store: RowStore, name: str) -> Callable[..., Awaitable[Any]]:
    """Return the store's method `name` as an RPC handler, which always accepts a `timeout_s` argument."""
    method: Callable[..., Awaitable[Any]] = getattr(store, name)
    return method if "timeout_s" in inspect.signature(getattr(RowStore, name)).parameters else _untimed(method)


def _untimed(method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Wrap `method` so that it accepts and ignores the `timeout_s` argument that every RPC handler receives."""
    return lambda timeout_s, **arguments: method(**arguments)  # noqa: ARG005
