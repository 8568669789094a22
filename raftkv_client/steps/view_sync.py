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
    """Maintains the local cache of a prefix for a view. One thread or task drives it; any may read its attributes.

    This is not a Raft follower. The class keeps its name because the previous release imports it only when a program
    opens its first view, which may be after the client was upgraded in place.
    """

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
        self._freshness_checks: deque[tuple[int, float]] = deque(maxlen=100)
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
                return (yield from self._reload_all_keys())
            except Compacted:
                # The revision was compacted between two pages, so the list starts again.
                if clock() >= until:
                    raise

    def advance(self) -> Steps[None]:
        """Update the cache once: from the change feed, or by reloading all keys if `must_list` is set.

        Any failure sets `must_list` for the next call, as another store may respond at the same address afterwards.
        """
        try:
            if self.must_list:
                # During an outage, this cheap request fails sooner than the reload would.
                yield from self._read_revision()
                yield from self._reload_all_keys()
            else:
                yield from self._follow()
        except _Diverged:
            self.must_list = True
        except RequestError as error:
            was_following_feed = not self.must_list
            self.must_list = True
            is_revision_unavailable = isinstance(error, Compacted) or error.code == "future_revision"
            if was_following_feed and is_revision_unavailable:
                # This is no outage: the feed cannot continue from the cache's revision, and a reload fixes that.
                return
            yield from self._disconnect_and_back_off(error)

    def catch_up(self, unannounced: frozenset[str]) -> Steps[None]:
        """Apply every write that was acknowledged before this call, or stop at the first failure, which sets `error`.

        The resulting state lists all keys that have changed meanwhile, and those in `unannounced`.
        """
        called_at = clock()
        self._check_at = 0.0
        changed = unannounced
        while self.state.fresh_at < called_at:
            previous = self.state
            yield from self.advance()
            if self.state is not previous:
                changed |= self.state.changed
                self.state = self.state._replace(changed=changed)
            if self.error is not None:
                return

    def _disconnect_and_back_off(self, error: RequestError) -> Steps[None]:
        """Store the error that interrupts the updates, log the start of an outage, and pause before the next try."""
        if self.error is None:
            revision = self.state.snapshot.revision
            log.warning("view of %r is disconnected and stays at revision %d: %s", self.prefix, revision, error)

        self.error = error
        is_transient = error.retryable or isinstance(error, Compacted)
        backoff_s = min(self.interval, RETRY_INTERVAL_S) if is_transient else REFUSED_RETRY_S
        # A random factor from 0.5 to 1 keeps views that failed together from reloading together.
        jitter = 0.5 + os.urandom(1)[0] / 512
        yield Pause(backoff_s * jitter)

    def _reload_all_keys(self) -> Steps[None]:
        """Read all keys of the prefix from the store, and publish the differences to the cache as one change."""
        requested_at = clock()
        draft = Draft(self.state.snapshot, self._decode)
        deleted_names = set(draft.stored)
        # Unlike the first load, a reload has no waiting caller, so it may wait out a rate limit (`is_patient`).
        pages = Pages(self._operations, self._bounds, limit=None, timeout=None, is_patient=self.must_list)
        while (entries := (yield from pages.next_batch())) is not None:
            for entry in entries:
                name = self._strip_prefix(entry.key)
                deleted_names.discard(name)
                draft.put(name, entry.value)
        for name in deleted_names:
            draft.delete(name)

        # The reload itself proves that the cache is fresh, so it replaces the pending freshness checks.
        self._freshness_checks.clear()
        snapshot = draft.finish(pages.revision)
        self._publish(State(snapshot, pages.epoch, fresh_at=requested_at, changed=frozenset(draft.changed)))

        self.must_list = False
        self._check_at = requested_at + self.interval
        if self.error is not None:
            self.error = None
            log.warning("view of %r has reconnected, at revision %d", self.prefix, pages.revision)

    def _follow(self) -> Steps[None]:
        """Fetch the next changes from the store, and publish them to the cache's readers."""
        snapshot, epoch, fresh_at, _changed = self.state
        page = yield from self._fetch_changes(snapshot.revision)
        self._raise_if_diverged(page)
        fresh_at = self._confirm_freshness(page.revision, fresh_at)
        epoch = epoch or page.epoch

        if not page.changes:
            self.state = State(snapshot._at(page.revision), epoch, fresh_at, changed=frozenset())
            return

        # A page never ends in the middle of a revision, so readers see no partial transaction.
        draft = Draft(snapshot, self._decode, in_place=self.changes_in_place)
        for change in self._operations.namespace.strip_keys(page.changes):
            if change.type == "put":
                draft.put(self._strip_prefix(change.key), change.value)
            else:
                draft.delete(self._strip_prefix(change.key))

        self._publish(State(draft.finish(page.revision), epoch, fresh_at, changed=frozenset(draft.changed)))

    def _fetch_changes(self, cached_revision: int) -> Steps[_Page]:
        """Long-poll for changes until the next freshness check is due, or make that check if it is due now.

        A quiet feed may mean a node that is cut off, so the check gets the store's revision by a linearizable read.
        """
        now = clock()
        if now < self._check_at:
            page = yield from self._read_changes(max(0.001, round(self._check_at - now, 3)))
            if not page.changes:
                # A node may end a wait early. Check next, instead of polling with shorter and shorter waits.
                self._check_at = 0.0
            return page

        page = yield from self._read_revision()
        self._raise_if_diverged(page)
        self._freshness_checks.append((page.revision, now))
        self._check_at = clock() + self.interval
        if page.revision > cached_revision:
            page = yield from self._read_changes(None)
        return page

    def _confirm_freshness(self, revision: int, fresh_at: float) -> float:
        """Remove the freshness checks that `revision` has reached. Return the newest one's time, or `fresh_at`."""
        while self._freshness_checks and self._freshness_checks[0][0] <= revision:
            _checked_revision, fresh_at = self._freshness_checks.popleft()
        return fresh_at

    def _raise_if_diverged(self, page: _Page) -> None:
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
        # The node refused the watch. The view still learns of changes once in each interval.
        if page is unchanged:
            yield Pause(wait)
        return page

    def _publish(self, state: State) -> None:
        """Make `state` visible to readers, and log each value that has newly failed to decode."""
        known = self.state.snapshot.errors
        self.state = state
        for name, error in state.snapshot.errors.items():
            # The error's text stays out of the log, since it may quote a secret.
            if known.get(name) is not error:
                log.warning(
                    "the value of %r cannot be decoded (%s); the view %s, and its `errors` has the cause",
                    self.prefix + name,
                    type(error).__name__,
                    "keeps the last valid value" if name in state.snapshot else "leaves the key out",
                )

    def _strip_prefix(self, key: str) -> str:
        return octets(key)[self._prefix_bytes :].decode("utf-8", "surrogateescape")


def _read_page(answer: Response) -> _Page:
    page = document(answer)
    epoch = answer.headers.get("raftkv-epoch", "")
    return _Page(page["revision"], epoch, [change_of(row) for row in page.get("changes", ())])
