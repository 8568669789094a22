"""The key-value requests of `Client` and `AsyncClient`, as sans-I/O generators that a connection pool drives.

Each is documented at the `Client` method of the same name. Every operation takes `timeout`, in seconds for the whole
call including retries; None selects the client's default.

Reads and writes are retried until the timeout, even if an earlier attempt may have been applied. Each write has an
idempotency key for that (`idempotency.py`). Without one, not even a plain put could be retried: its first attempt
may still arrive after the second one, and would then undo other clients' writes in between.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from json import dumps
from operator import index
from typing import Any, Final, Literal, TypeVar
from urllib.parse import quote_from_bytes, urlencode

from raftkv_client import transactions
from raftkv_client.connections.http_codec import Request, Response, document
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.retry_loop import Call, Steps, attempts
from raftkv_client.namespace import Namespace
from raftkv_client.transactions import Compare, Operation
from raftkv_client.values import Data, Entry, Leased, Line, Seconds, Transacted, lease_id, octets, seconds, value_of

__all__ = ["Level", "Operations", "conditions", "lag_ms", "list_keys_to_get", "query", "quoted"]

T = TypeVar("T")
Level = Literal["linearizable", "lease", "stale"]
GET_MANY_MAX: Final = 1_024
"""The number of operations that a transaction may have."""


class Operations:
    """Builds the sans-I/O request generators that the blocking and the asyncio client each drive with their own
    pool.
    """

    def __init__(self, nodes: Nodes, timeout: Seconds, namespace: str = "") -> None:
        self.nodes = nodes
        self.timeout = seconds(timeout)
        self.namespace = Namespace(namespace)

    def describe(self) -> str:
        """Return the arguments that a client's `repr` shows."""
        urls = repr(str(self.nodes))
        prefix = self.namespace.prefix
        return f"{urls}, namespace={prefix!r}" if prefix else urls

    def quote_key(self, key: Data) -> str:
        """Return the full form of a key or lock name, quoted for a URL's path."""
        return quote_from_bytes(self.namespace.expand_key(key) if self.namespace.prefix else octets(key), safe="")

    def get(
        self,
        key: Data,
        *,
        level: Level | None = None,
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> Steps[Entry | None]:
        name = octets(key)
        target = f"/v1/kv/{self.quote_key(name) if self.namespace.prefix else quote_from_bytes(name, safe='')}"
        if level is not None or revision is not None or min_revision is not None or max_lag is not None:
            target += query(level=level, revision=revision, min_revision=min_revision, max_lag_ms=lag_ms(max_lag))

        def read(answer: Response) -> Entry:
            headers = answer.headers
            content_type = headers.get("content-type", "")
            if content_type == "application/octet-stream":
                content_type = ""
            text = name.decode("utf-8", "surrogateescape")
            changed = int(headers["etag"].strip('"'))
            lease = headers.get("raftkv-lease")
            writer = headers.get("raftkv-writer", "")
            # During a rolling upgrade, a node may not send these two yet.
            created = int(headers["raftkv-created"]) if "raftkv-created" in headers else None
            version = int(headers["raftkv-version"]) if "raftkv-version" in headers else None
            return Entry(text, bytes(answer.body), changed, content_type, created, version, lease, writer)

        call = Call(Request("GET", target), read, timeout=timeout, absent={"key_not_found": None})
        return attempts(self.nodes, call, self.timeout)

    def get_many(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> Steps[list[Entry | None]]:
        """Read the keys in one transaction, and return their entries in order, with None for a missing key."""
        reads = [transactions.get(key) for key in list_keys_to_get(keys)]
        if not reads:
            return []

        done = yield from self.txn(then=reads, timeout=timeout)
        return [entries[0] if entries else None for entries in done.results]

    def ttl(self, key: Data, *, level: Level | None = None, timeout: Seconds | None = None) -> Steps[float | None]:
        def read(answer: Response) -> float:
            return float(answer.headers.get("raftkv-left", math.inf))

        request = Request("GET", f"/v1/kv/{self.quote_key(key)}{query(left='true', level=level)}")
        call = Call(request, read, timeout=timeout, absent={"key_not_found": None})
        return attempts(self.nodes, call, self.timeout)

    def put(
        self,
        key: Data,
        value: Data | None = None,
        *,
        json: Any = ...,
        ttl: Seconds | None = None,
        lease: str | Leased | None = None,
        if_revision: int | None = None,
        content_type: str | None = None,
        timeout: Seconds | None = None,
    ) -> Steps[int]:
        """Build the request that sets a key to `value` or `json`, and return the steps that send it.

        `json` defaults to `...`, because None stores JSON's null. The steps return the new revision.
        """
        headers = {} if if_revision is None else conditions(if_revision)
        if content_type is not None:
            if not (content_type.isascii() and content_type.isprintable()):
                raise ValueError(f"content_type must be printable ASCII, not {content_type!r}")
            headers["content-type"] = content_type
        elif json is not ...:
            headers["content-type"] = "application/json"

        target = f"/v1/kv/{self.quote_key(key)}"
        if ttl is not None or lease is not None:
            target += query(ttl_s=None if ttl is None else seconds(ttl), lease=lease_id(lease))

        request = Request("PUT", target, headers, value_of(value, json))
        # A sequenced call has an idempotency key, so that a retry cannot apply the write twice.
        call = Call(request, _revision, timeout=timeout, is_sequenced=True)
        if lease is not None:
            call.lease_owner = self.nodes.find_lease_owner(lease_id(lease))
        return attempts(self.nodes, call, self.timeout)

    def delete(
        self,
        key: Data,
        *,
        if_revision: int | None = None,
        return_revision: bool = False,
        timeout: Seconds | None = None,
    ) -> Steps[int]:
        headers = {} if if_revision is None else conditions(if_revision)

        def was_there(answer: Response) -> bool:
            return answer.headers.get("raftkv-deleted") != "0"

        request = Request("DELETE", f"/v1/kv/{self.quote_key(key)}", headers)
        call = Call(request, _revision if return_revision else was_there, timeout=timeout, is_sequenced=True)
        return attempts(self.nodes, call, self.timeout)

    def add(self, key: Data, delta: int = 1, *, timeout: Seconds | None = None) -> Steps[int]:
        request = Request("POST", f"/v1/counters/{self.quote_key(key)}?add={index(delta)}")
        call = Call(request, lambda answer: int(answer.body), timeout=timeout, is_sequenced=True)
        return attempts(self.nodes, call, self.timeout)

    def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        *,
        timeout: Seconds | None = None,
        is_patient: bool = False,
    ) -> Steps[Transacted]:
        headers = {"content-type": "application/json"}
        transaction = {"compare": list(when), "then": list(then), "else": list(otherwise)}
        read = self._read_relative_results if self.namespace.prefix else transactions.decode
        if self.namespace.prefix:
            transaction = {part: list(map(self.namespace.expand_row, rows)) for part, rows in transaction.items()}
        request = Request("POST", "/v1/txn", headers, dumps(transaction).encode())
        only_reads = transactions.only_reads(transaction)
        call = Call(request, read, timeout=timeout, is_sequenced=not only_reads, only_reads=only_reads)
        call.is_patient = is_patient
        if self.nodes.held_leases:
            call.lease_owner = self.nodes.find_lease_owner(*transactions.leases_of_all_writes(transaction))
        return attempts(self.nodes, call, self.timeout)

    def _read_relative_results(self, answer: Response) -> Transacted:
        done = transactions.decode(answer)
        results = [self.namespace.strip_keys(each) if isinstance(each, list) else each for each in done.results]
        return done._replace(results=results)

    def keep_alive(self, lease: str | Leased, *, timeout: Seconds | None = None) -> Steps[bool]:
        request = Request("POST", f"/v1/leases/{quoted(lease_id(lease) or '')}")
        call = Call(request, lambda _answer: True, timeout=timeout, absent={"lease_not_found": False})
        call.credential = self.nodes.find_lease_owner(lease_id(lease))
        return attempts(self.nodes, call, self.timeout)

    def line(
        self,
        name: str,
        *,
        kind: Literal["locks", "elections", "semaphores"] = "locks",
        timeout: Seconds | None = None,
    ) -> Steps[Line]:

        def read(answer: Response) -> Line:
            found = document(answer)
            return Line(*([str(claim["holder"]) for claim in found[part]] for part in ("holders", "waiting")))

        call = Call(Request("GET", f"/v1/{kind}/{self.quote_key(name)}"), read, timeout=timeout)
        return attempts(self.nodes, call, self.timeout)

    def leader(self, election: str, *, timeout: Seconds | None = None) -> Steps[str | None]:

        def read(answer: Response) -> str | None:
            holders = document(answer)["holders"]
            return str(holders[0]["holder"]) if holders else None

        call = Call(Request("GET", f"/v1/elections/{self.quote_key(election)}"), read, timeout=timeout)
        return attempts(self.nodes, call, self.timeout)


def quoted(key: Data) -> str:
    return quote_from_bytes(octets(key), safe="")


def query(**options: object) -> str:
    """The query string of the options that are not None, with its question mark."""
    given = {name: option for name, option in options.items() if option is not None}
    return f"?{urlencode(given)}" if given else ""


def lag_ms(max_lag: Seconds | None) -> int | None:
    """Convert the `max_lag` of a read to whole milliseconds, rounding down."""
    return None if max_lag is None else int(seconds(max_lag) * 1_000)


def conditions(if_revision: int) -> dict[str, str]:
    """Return the headers that make a write succeed only if the key was last modified at `if_revision`.

    An `if_revision` of 0 requires that the key does not exist.
    """
    return {"if-match": f'"{index(if_revision)}"'} if if_revision else {"if-none-match": "*"}


def _revision(answer: Response) -> int:
    return int(answer.headers["raftkv-revision"])


def list_keys_to_get(keys: Iterable[Data]) -> list[Data]:
    """Return the keys for `get_many` as a list. Raises TypeError for a single key, and ValueError for too many."""
    if isinstance(keys, str | bytes):
        raise TypeError("get_many takes a list of keys; to read all keys with a prefix, use range()")
    listed = [*keys]
    if len(listed) > GET_MANY_MAX:
        raise ValueError(f"get_many takes up to {GET_MANY_MAX} keys, not {len(listed)}; split them, or use range()")
    return listed
