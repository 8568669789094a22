"""The sans-I/O logic that keeps a local cache of a prefix up to date. `view.py` and `async_view.py` drive it.

Why not a plain watch?

- A silent watch proves nothing: its node may be cut off, hung or behind. So the follower regularly asks for the
  store's revision with a linearizable read. Once the copy has that revision, it is as fresh as that request.
- Changes only fit the store that the copy was read from. After a failed request, another store may respond at the
  same address, with the same revisions: one that was wiped, or put back from a disk image. So the follower then lists
  the keys again, as it does after a compaction and when the cluster begins a new Raft log (epoch).
"""

from __future__ import annotations

import logging
import math
import os
from collections import deque
from collections.abc import Callable
from typing import Final, Generic, NamedTuple, TypeVar

from raftkv_client.connections.http_codec import Request, Response, document
from raftkv_client.connections.retry_loop import Call, Pause, Steps, attempts, clock
from raftkv_client.errors import Compacted, RequestError
from raftkv_client.snapshots import Draft, Snapshot
from raftkv_client.steps.operations import Operations, query
from raftkv_client.steps.pagination import PAGE, RETRY_INTERVAL_S, WAIT_S, Pages, bounds, change_of
from raftkv_client.values import Change, Data, Seconds, octets, seconds

__all__ = ["Follower", "State", "log"]

V = TypeVar("V")
ANSWER_S: Final = 5.0
"""How long the store may take to respond before the view counts as disconnected."""
REFUSED_RETRY_S: Final = 2.0
"""The longest backoff after an error that only an operator can fix, such as a revoked permission."""

log: Final = logging.getLogger("raftkv_client")


class State(NamedTuple):
    """A view's cached data and freshness. It is replaced atomically, so no thread or child sees a partial update."""

    snapshot: Snapshot[object]
    epoch: str
    """The store's epoch; empty if the node did not report it."""
    fresh_at: float
    """The snapshot has every write that was acknowledged before this time, by `clock`."""
    changed: frozenset[str]
    """The keys, without their prefix, that differ from the previous state."""


class _Page(NamedTuple):
    revision: int
    epoch: str
    changes: list[Change]


class _Diverged(Exception):
    """Raised if the cache cannot be updated from the change feed, so all keys must be listed again."""


class Follower(Generic[V]):
    """Maintains the local cache of a prefix for a view. One thread or task drives it; any may read its attributes."""

    def __init__(self, operations: Operations, prefix: Data, decode: Callable[[bytes], V], interval: Seconds) -> None:
        if not callable(decode):
            raise TypeError(f"decode must be a function that takes bytes, such as json.loads, not {decode!r}")
        self.interval = seconds(interval)
        if not 0.001 <= self.interval <= WAIT_S:
            raise ValueError(f"interval must be between 0.001 and {WAIT_S:g} seconds, not {interval}")

        self._operations = operations
        self._decode = decode
        self._bounds = bounds(operations.namespace, prefix, None, None)
        self._prefix_bytes = len(octets(prefix))
        self.prefix = octets(prefix).decode("utf-8", "surrogateescape")
        self.state = State(Snapshot(0, {}, {}, {}), "", -math.inf, frozenset())
        self.error: RequestError | None = None
        """The error that interrupted the updates; None again once the cache has caught up."""
        self.changes_in_place = False
        """Whether updates modify the current snapshot instead of copying it. Safe only for readers of single keys."""
        self.must_list = False
        self._check_at = 0.0
        self._checks: deque[tuple[int, float]] = deque(maxlen=100)
        """Store revisions that the local cache has not reached yet, each with the time of its request."""

    @property
    def age(self) -> float:
        return clock() - self.state.fresh_at

    @property
    def is_connected(self) -> bool:
        return self.error is None and self.age <= self.interval + ANSWER_S

    def begin(self) -> Steps[None]:
        """Load the initial keys into the local cache. Raises RequestError."""
        until = clock() + self._operations.timeout
        while True:
            try:
                return (yield from self._list())
            except Compacted:  # between two pages
                if clock() >= until:
                    raise

    def advance(self) -> Steps[None]:
        """Poll the store once and update `state`, within about `interval`. Request errors are stored in `error`."""
        try:
            if self.must_list:
                yield from self._read_revision()  # a cheap request, which fails sooner than a list would
                yield from self._list()
            else:
                yield from self._follow()
        except _Diverged:
            self.must_list = True
        except RequestError as error:
            was_listing = self.must_list
            self.must_list = True
            if not was_listing and (isinstance(error, Compacted) or error.code == "future_revision"):
                return  # no outage: the store cannot continue from this revision, so the next call lists the keys

            if self.error is None:
                revision = self.state.snapshot.revision
                log.warning("view of %r is disconnected and stays at revision %d: %s", self.prefix, revision, error)

            self.error = error
            is_transient = error.retryable or isinstance(error, Compacted)
            backoff_s = min(self.interval, RETRY_INTERVAL_S) if is_transient else REFUSED_RETRY_S
            yield Pause(backoff_s * (0.5 + os.urandom(1)[0] / 512))  # views that failed together do not list together

    def _list(self) -> Steps[None]:
        """Read all keys again, and publish the difference as one change."""
        asked_at = clock()
        draft = Draft(self.state.snapshot, self._decode)
        gone = set(draft.stored)
        pages = Pages(self._operations, self._bounds, limit=None, timeout=None, is_patient=self.must_list)
        while (entries := (yield from pages.next_batch())) is not None:
            for entry in entries:
                name = self._name(entry.key)
                gone.discard(name)
                draft.put(name, entry.value)

        for name in gone:
            draft.delete(name)
        self._checks.clear()
        self._publish(State(draft.finish(pages.revision), pages.epoch, asked_at, frozenset(draft.changed)))

        self.must_list = False
        self._check_at = asked_at + self.interval
        if self.error is not None:
            self.error = None
            log.warning("view of %r has reconnected, at revision %d", self.prefix, pages.revision)

    def _follow(self) -> Steps[None]:
        """Wait for changes and publish them; or, when it is due, check that the view is current."""
        snapshot, epoch, fresh_at, _changed = self.state
        now = clock()
        if now < self._check_at:
            page = yield from self._read_changes(max(0.001, round(self._check_at - now, 3)))
            if not page.changes:  # a node may end a wait early; shorter and shorter ones would be wasted
                self._check_at = 0.0
        else:
            page = yield from self._read_revision()
            self._check_continues(page)
            self._checks.append((page.revision, now))
            self._check_at = clock() + self.interval
            if page.revision > snapshot.revision:
                page = yield from self._read_changes(None)

        self._check_continues(page)
        # The view is as fresh as the latest check whose revision it has now reached.
        while self._checks and self._checks[0][0] <= page.revision:
            fresh_at = self._checks.popleft()[1]

        if not page.changes:
            self.state = State(snapshot._at(page.revision), epoch or page.epoch, fresh_at, frozenset())
            return

        draft = Draft(snapshot, self._decode, in_place=self.changes_in_place)
        for change in self._operations.namespace.strip_keys(page.changes):  # a page ends with a whole revision
            if change.type == "put":
                draft.put(self._name(change.key), change.value)
            else:
                draft.delete(self._name(change.key))

        self._publish(State(draft.finish(page.revision), epoch or page.epoch, fresh_at, frozenset(draft.changed)))

    def _check_continues(self, page: _Page) -> None:
        """Raise _Diverged if `page` does not continue the cached data, as after a restore.

        That is the case if `page` is from another Raft log (epoch), or has an older revision than the cache.
        """
        is_other_epoch = page.epoch and self.state.epoch and page.epoch != self.state.epoch
        if is_other_epoch or page.revision < self.state.snapshot.revision:
            raise _Diverged

    def _read_revision(self) -> Steps[_Page]:
        """Fetch a one-key page with a linearizable read, to learn the store's current revision.

        The read stays within the mirrored range, because the user may lack permission for other keys.
        """
        return self._fetch_page(f"/v1/kv{query(**self._bounds, limit=1, keys_only='true')}", 0.0)

    def _read_changes(self, wait: float | None) -> Steps[_Page]:
        options = query(**self._bounds, after=self.state.snapshot.revision, wait_s=wait, limit=PAGE)
        return self._fetch_page(f"/v1/changes{options}", wait or 0.0)

    def _fetch_page(self, target: str, wait: float) -> Steps[_Page]:
        """Send a request that may wait for `wait` seconds, and parse its response.

        Raises _Diverged after a retry, which may have reached another store, unless the keys must be listed anyway.
        """
        unchanged = _Page(self.state.snapshot.revision, "", [])
        call = Call(Request("GET", target), _read_page, timeout=wait + ANSWER_S, waits=wait, is_patient=True)
        call.absent = {"too_many_watches": unchanged}
        page = yield from attempts(self._operations.nodes, call, self._operations.timeout)
        if call.tried > 1 and not self.must_list:
            raise _Diverged
        if page is unchanged:  # without a watch, the view still learns of changes once in each interval
            yield Pause(wait)
        return page

    def _publish(self, state: State) -> None:
        """Make `state` visible to readers, and log each value that has newly failed to decode."""
        known = self.state.snapshot.errors
        self.state = state
        for name, error in state.snapshot.errors.items():
            if known.get(name) is not error:  # its text stays out of the log: it may quote a secret
                log.warning(
                    "the value of %r cannot be decoded (%s); the view %s, and its `errors` has the cause",
                    self.prefix + name,
                    type(error).__name__,
                    "keeps the last valid value" if name in state.snapshot else "leaves the key out",
                )

    def _name(self, key: str) -> str:
        return octets(key)[self._prefix_bytes :].decode("utf-8", "surrogateescape")


def _read_page(answer: Response) -> _Page:
    page = document(answer)
    epoch = answer.headers.get("raftkv-epoch", "")
    return _Page(page["revision"], epoch, [change_of(row) for row in page.get("changes", ())])
