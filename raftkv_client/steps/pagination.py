"""Sources of batched results for the clients' iterators: the pages of a range, and the changes of a watch."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final, Protocol, TypeVar

from raftkv_client.connections.http_codec import Request, Response, document
from raftkv_client.connections.retry_loop import Call, Pause, Steps, attempts, clock
from raftkv_client.errors import Compacted, RequestError
from raftkv_client.namespace import Namespace
from raftkv_client.steps.operations import Level, Operations, lag_ms, query
from raftkv_client.steps.page_decoding import PAGE_HEADERS, decode_page
from raftkv_client.values import Change, Data, Entry, Seconds, entry_of, field_of, octets, seconds

__all__ = [
    "PAGE",
    "RETRY_INTERVAL_S",
    "WAIT_S",
    "Batches",
    "Pages",
    "bounds",
    "change_of",
    "count",
    "emit",
    "next_within",
    "range",
    "watch",
]

T = TypeVar("T")
PAGE: Final = 1_000
WAIT_S: Final = 15.0
"""How long a node may wait for changes before it responds. This also limits how late a hung node is noticed."""
RETRY_INTERVAL_S: Final = 0.5
ANSWER_S: Final = 1.0
"""How long after the caller's time limit a response may still arrive."""


class Batches(Protocol[T]):
    """A source of result batches: the pages of a range, or the changes of a watch."""

    is_range: bool
    revision: int
    """The revision of a range, once its first part has arrived. For a watch, the last one that was fully returned."""
    has_begun: bool
    """Whether `revision` is known."""

    @property
    def has_reached_store(self) -> bool:
        """Whether the store was contacted before. If so, later requests must not recreate a deleted `file:` store."""

    def begin(self) -> Steps[None]:
        """Send the first request now, which sets `revision`. Otherwise the first `next_batch` does that."""

    def next_batch(self, wait: float = math.inf) -> Steps[list[T] | None]:
        """Return the next batch, or None at the end.

        The batch is empty if no change arrives within `wait` seconds. Raises RequestError.
        """


class Pages:
    """The entries of a range, all as of one revision."""

    is_range = True

    def __init__(
        self,
        operations: Operations,
        options: Mapping[str, object],
        *,
        limit: int | None,
        timeout: Seconds | None,
        is_patient: bool = False,
    ) -> None:
        """Prepare a range read. With `is_patient`, rate limit waits do not count towards the first page's timeout.

        They never count for later pages.
        """
        self._is_patient = is_patient
        self._operations = operations
        self._options = options
        self._left = limit
        self._timeout = timeout
        self._target: str | None = ""
        self.revision = 0
        self.has_begun = False
        self.epoch = ""
        """The epoch of that revision; empty if the node did not report it."""
        self._first: list[Entry] | None = None

    @property
    def has_reached_store(self) -> bool:
        return self.has_begun

    def begin(self) -> Steps[None]:
        if not self.has_begun:
            self._first = yield from self.next_batch()

    def next_batch(self, wait: float = math.inf) -> Steps[list[Entry] | None]:  # noqa: ARG002
        """Return the next page of entries, or None after the last page or once the limit is reached."""
        # `begin` has already fetched the first page.
        if self._first is not None:
            first = self._first
            self._first = None
            return first

        if self._target is None or (self._left == 0 and self.has_begun):
            return None
        target = self._target or f"/v1/kv{query(**self._options, limit=min(self._left or PAGE, PAGE))}"
        request = Request("GET", target, PAGE_HEADERS)
        call = Call(request, self._read_page, timeout=self._timeout, is_patient=self._is_patient)
        page, entries = yield from attempts(self._operations.nodes, call, self._operations.timeout)
        entries = self._operations.namespace.strip_keys(entries[: self._left])
        self.revision = page["revision"]
        self.has_begun = True
        self._target = page.get("next")
        self._is_patient = True
        if self._left is not None:
            self._left -= len(entries)
        return entries

    def _read_page(self, answer: Response) -> tuple[Mapping[str, Any], list[Entry]]:
        epoch = answer.headers.get("raftkv-epoch", "")
        if epoch and self.epoch and epoch != self.epoch:
            raise Compacted("the store was replaced during pagination; read the range again", code="compacted")
        self.epoch = epoch or self.epoch
        return decode_page(answer)


class WatchBatches:
    """The changes after a revision, each once. After a failure, it continues at another node, without a time
    limit."""

    is_range = False

    def __init__(
        self,
        operations: Operations,
        bounds: dict[str, bytes],
        *,
        after: int | None,
        catch_up: bool,
        previous: bool = False,
    ) -> None:
        self._operations = operations
        self._bounds = bounds
        self._catch_up = catch_up
        self._previous = "true" if previous else None
        self._known_keys: dict[str, int] | None = None
        """The keys that exist at `revision`, and when each last changed. A later list is compared with them."""
        self.revision = after or 0
        self.has_begun = after is not None
        self._fetched_revision = self.revision

    @property
    def has_reached_store(self) -> bool:
        return self.has_begun and self._operations.nodes.have_answered

    def begin(self) -> Steps[None]:
        """Learn the current revision, unless one was given, so that the watch starts now and not at `next_batch`."""
        while not self.has_begun:
            try:
                yield from self._load_starting_point()
            except RequestError as error:
                if not self._may_retry(error):
                    raise
                yield Pause(RETRY_INTERVAL_S)

    def next_batch(self, wait: float = math.inf) -> Steps[list[Change] | None]:
        """Return the next changes, or an empty list after `wait` seconds. Transient failures are retried."""
        # The caller has consumed the previous batch, so the watch continues after it.
        self.revision = self._fetched_revision
        deadline = clock() + wait
        # Even a wait of 0 sends one request.
        remaining_s = max(wait, 0.001)
        while remaining_s > 0:
            try:
                return (yield from self._fetch_batch(remaining_s))
            except RequestError as error:
                if not self._may_retry(error):
                    raise
                yield Pause(max(0.0, min(RETRY_INTERVAL_S, deadline - clock())))

            remaining_s = deadline - clock()

        return []

    def _fetch_batch(self, wait_s: float) -> Steps[list[Change]]:
        """Wait up to `wait_s` for changes. If they were compacted, derive them from a new list of the keys."""
        # A response may arrive up to `ANSWER_S` after the wait. None selects the client's default timeout.
        list_timeout = min(self._operations.timeout, wait_s + ANSWER_S) if wait_s < math.inf else None
        needs_key_list = self._catch_up and self._known_keys is None
        if not self.has_begun or needs_key_list:
            yield from self._load_starting_point(list_timeout)
        try:
            return (yield from self._poll_changes(wait_s))
        except Compacted:
            if self._known_keys is None:
                # Without the earlier keys, a new list cannot show which ones were deleted.
                raise
            return (yield from self._difference(list_timeout))

    def _may_retry(self, error: RequestError) -> bool:
        """Return whether a retry may help. If no node has ever responded, the address may be wrong."""
        return error.retryable and self._operations.nodes.have_answered

    def _load_starting_point(self, timeout: float | None = None) -> Steps[None]:
        """Fix the watch's starting revision and, for `catch_up`, remember the keys that exist at that revision."""
        # At revision 0, the store was empty.
        if self.has_begun and self.revision == 0:
            self._known_keys = {}
            return
        entries, revision = yield from self._list(self.revision if self.has_begun else None, timeout, keys_only=True)
        self._known_keys = {entry.key: entry.revision for entry in entries} if self._catch_up else None
        self.revision = self._fetched_revision = revision
        self.has_begun = True

    def _list(
        self, revision: int | None, timeout: float | None, *, keys_only: bool
    ) -> Steps[tuple[list[Entry], int]]:
        """Return the range's entries and their revision. Without `catch_up`, read one entry, for the revision."""
        options = {**self._bounds, "revision": revision, "keys_only": "true" if keys_only else None}
        pages = Pages(self._operations, options, limit=None if self._catch_up else 1, timeout=timeout)
        entries: list[Entry] = []
        while (page := (yield from pages.next_batch())) is not None:
            entries += page
        return entries, pages.revision

    def _poll_changes(self, left: float) -> Steps[list[Change]]:
        """Long-poll for the next changes, for at most `left` seconds, and update the known keys."""

        def request(wait: float) -> Request:
            options = query(**self._bounds, after=self.revision, previous=self._previous, wait_s=wait, limit=PAGE)
            return Request("GET", f"/v1/changes{options}")

        wait = min(left, WAIT_S)
        timeout = min(wait + self._operations.timeout, left + ANSWER_S)
        call = Call(request(wait), document, timeout=timeout, waits=wait, with_wait=request)
        page = yield from attempts(self._operations.nodes, call, self._operations.timeout)
        changes = self._operations.namespace.strip_keys([change_of(row) for row in page["changes"]])
        if self._previous:
            changes = [_with_previous(*pair) for pair in zip(changes, page["changes"], strict=True)]
        if self._known_keys is not None:
            for change in changes:
                if change.type == "put":
                    self._known_keys[change.key] = change.revision
                else:
                    self._known_keys.pop(change.key, None)

        self._fetched_revision = page["revision"]
        return changes

    def _difference(self, timeout: float | None) -> Steps[list[Change]]:
        """After a compaction, list the keys again and synthesize the missed changes from the difference."""
        entries, revision = yield from self._list(None, timeout, keys_only=False)
        keys = {entry.key: entry.revision for entry in entries}
        known = self._known_keys or {}
        gone = [Change("delete", key, b"", revision, True) for key in sorted(known.keys() - keys.keys())]
        # A restore from backup brings back older versions, which count as changed at the current revision.
        put = [
            Change("put", each.key, each.value, each.revision if each.revision > self.revision else revision, True)
            for each in entries
            if each.revision != known.get(each.key)
        ]
        self._known_keys = keys
        self._fetched_revision = revision
        return gone + sorted(put, key=lambda change: change.revision)


def range(
    operations: Operations,
    prefix: Data = "",
    *,
    start: Data | None = None,
    end: Data | None = None,
    after: Data | None = None,
    limit: int | None = None,
    reverse: bool = False,
    keys_only: bool = False,
    level: Level | None = None,
    revision: int | None = None,
    min_revision: int | None = None,
    max_lag: Seconds | None = None,
    timeout: Seconds | None = None,
) -> Batches[Entry]:
    """Return the source of a range's entries. See `Client.range`."""
    options = {
        **bounds(operations.namespace, prefix, start, end),
        **{name: "true" for name, is_set in (("reverse", reverse), ("keys_only", keys_only)) if is_set},
        **_read_options(level, revision, min_revision, max_lag),
        "after": operations.namespace.expand_key(after) if after else None,
    }
    return Pages(operations, options, limit=limit, timeout=timeout)


def count(
    operations: Operations,
    prefix: Data = "",
    *,
    start: Data | None = None,
    end: Data | None = None,
    level: Level | None = None,
    revision: int | None = None,
    min_revision: int | None = None,
    max_lag: Seconds | None = None,
    timeout: Seconds | None = None,
) -> Steps[int]:
    """Return the steps that count the keys of a range. See `Client.count`."""
    options = bounds(operations.namespace, prefix, start, end) | _read_options(level, revision, min_revision, max_lag)
    request = Request("GET", f"/v1/kv{query(**options, limit=0, count='true')}")
    call = Call(request, lambda answer: int(document(answer)["count"]), timeout=timeout)
    return attempts(operations.nodes, call, operations.timeout)


def _read_options(
    level: Level | None, revision: int | None, min_revision: int | None, max_lag: Seconds | None
) -> dict[str, object]:
    return {"level": level, "revision": revision, "min_revision": min_revision, "max_lag_ms": lag_ms(max_lag)}


def watch(
    operations: Operations,
    prefix: Data = "",
    *,
    key: Data | None = None,
    start: Data | None = None,
    end: Data | None = None,
    after: int | None = None,
    catch_up: bool = True,
    previous: bool = False,
) -> Batches[Change]:
    """Return the source of changes for one key or a range. See `Client.watch`."""
    if key is not None:
        if prefix or start is not None or end is not None:
            raise ValueError("pass either a key or a range, not both")
        start = octets(key)
        end = octets(key) + b"\0"
    watched = bounds(operations.namespace, prefix, start, end)
    return WatchBatches(operations, watched, after=after, catch_up=catch_up, previous=previous)


def next_within(source: Batches[T], timeout: Seconds) -> Steps[list[T]]:
    """Return a watch's next changes, or an empty list after `timeout`. Even a timeout of 0 queries the store."""
    left_s = seconds(timeout)
    deadline = clock() + left_s
    while left_s >= 0:
        batch = yield from source.next_batch(left_s)
        if batch:
            return batch
        left_s = deadline - clock()
    return []


def bounds(namespace: Namespace, prefix: Data, start: Data | None, end: Data | None) -> dict[str, bytes]:
    """Return the query options for a range. Raises ValueError if `prefix` is combined with `start` or `end`."""
    if prefix and start is None and end is None:
        return {"prefix": namespace.expand_prefix(prefix)}
    if prefix:
        raise ValueError("pass either a prefix, or start and end, not both")
    start, end = namespace.expand_range(start or "", end or "")
    return {name: bound for name, bound in (("start", start), ("end", end)) if bound}


def emit(source: Batches[T], item: T) -> T:
    """Return an item for the caller, and advance a watch's revision to just before it, as its handler may fail."""
    # The changes of a catch-up are complete only as a whole, so a watch cannot resume between them.
    if isinstance(item, Change) and not item.caught_up:
        source.revision = item.revision - 1
    return item


def change_of(row: dict[str, Any]) -> Change:
    """Convert one JSON event of a `/v1/changes` response to a `Change`."""
    key = field_of(row, "key").decode("utf-8", "surrogateescape")
    return Change(row["type"], key, field_of(row, "value"), row["revision"])


def _with_previous(change: Change, row: dict[str, Any]) -> Change:
    """Add the key's previous entry to a change, from the JSON event that the change was made from."""
    if "previous" not in row:
        return change
    return change._replace(previous=entry_of(row["previous"])._replace(key=change.key))
