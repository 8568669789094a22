"""The blocking client, safe to share between threads.

Its methods are written out, here and in `aio.py`, because editors cannot show the parameters of generated ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, overload

from raftkv_client.background.abandoned_locks import limit_releases, wait_for_releases
from raftkv_client.background.failover_probes import start_checks, start_uplink_probe
from raftkv_client.background.renewal import THREAD_LIFE_MIN_S, renew_on_thread
from raftkv_client.connections.blocking_pool import BlockingPool
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.request_log import is_logging_requests
from raftkv_client.handles import Flag, Lease, Lock, Stream, Watch
from raftkv_client.steps import bulk, counters, history, pagination, quotas
from raftkv_client.steps.history import RevertPlan, Time, Version
from raftkv_client.steps.keepalive import Renewers
from raftkv_client.steps.leases import Claim, Hold
from raftkv_client.steps.operations import Level, Operations, list_keys_to_get
from raftkv_client.steps.quotas import Limit, Quota, Usage
from raftkv_client.transactions import Compare, Operation
from raftkv_client.values import Change, Data, Entry, Leased, Line, Seconds, Transacted, octets

if TYPE_CHECKING:
    from raftkv_client.view import View

__all__ = ["Client", "Flag", "Lease", "Lock", "Stream", "Watch"]

P = ParamSpec("P")
V = TypeVar("V")


class Client:
    """Client of a RaftKV cluster. Create one per program: all its threads and child processes can share it.

    It prefers the earlier URLs in its list, so put the nearest node first. It leaves a node that marks its responses
    as impaired, and returns once that node has been healthy for 20 seconds.

    If the nodes keep refusing a write, the call fails up to 1.5 seconds before its timeout, and a request for a lock
    up to seven. A later attempt could leave the outcome unknown. A change of quotas is never repeated while it hangs,
    because a late copy could undo a newer change.

    Any key is allowed. One that is not UTF-8 is returned with surrogate escapes, and can be passed back like that.
    Background work, such as renewals and updates of views, appears in no OpenTelemetry trace.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        token_file: str | None = None,
        ca_file: str | None = None,
        timeout: Seconds = 30.0,
        namespace: str = "",
    ) -> None:
        """Connects on first use. Raises ValueError for an invalid URL or token, and OSError for an unreadable file.

        urls: node URLs, as a list or separated by commas. Default: RAFTKV_URL, then http://127.0.0.1:8080.
            `host:port` means http, or https if there is a `ca_file` or a client certificate.
            `file:FOLDER` and `memory:` are stores without a cluster; they need the package `raftkv`.
        token, token_file: the access token, or a file that holds it. Default: the file named by RAFTKV_TOKEN_FILE.
        ca_file: CA certificates to trust instead of the system's. Default: the file named by RAFTKV_CA_FILE.
        timeout: seconds, or a `timedelta`, for each call, including its retries.
        namespace: a folder, such as "staging", for all keys and for the names of locks, elections and semaphores.
            Results have relative keys. Only `usage` and the methods for quotas take and return full keys.
        """
        nodes = Nodes(urls, token, token_file, ca_file)
        nodes.check_avoided = start_checks
        nodes.repeats.uplink.probe = partial(start_uplink_probe, nodes.current)
        # Use an embedded store's absolute path, since a pickled copy may run in another working directory.
        urls = [nodes.local.address] if nodes.local else urls
        self._recreate = partial(
            type(self), urls, token=token, token_file=token_file, ca_file=ca_file, timeout=timeout
        )
        # The namespace is passed only if it is set, since a subclass's constructor may lack this parameter.
        if namespace:
            self._recreate = partial(self._recreate, namespace=namespace)

        self._operations = Operations(nodes, timeout, namespace)
        self._pool = BlockingPool()
        self._renewers = Renewers(self._operations, partial(renew_on_thread, self._pool), THREAD_LIFE_MIN_S)

    def __repr__(self) -> str:
        return f"Client({self._operations.describe()})"

    def __reduce__(self) -> tuple[Callable[[], Client], tuple[()]]:
        """Pickling and copying create a new client: two clients must never share idempotency keys."""
        return self._recreate, ()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close idle connections, and a `file:` store that no other client uses. The client remains usable."""
        limit_releases(self._operations)
        wait_for_releases(self._operations)
        self._pool.close()
        local = self._operations.nodes.local
        if local:
            local.release()

    def get(
        self,
        key: Data,
        *,
        level: Level | None = None,
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> Entry | None:
        """Read a key. Returns None if it does not exist.

        level: `linearizable` (the default) sees every write acknowledged before. `stale` returns what the node has,
            at once and even without a quorum; with `min_revision`, it first waits until the node has that revision.
        revision: read the key as of this revision. Raises Compacted if it is no longer kept.
        max_lag: with `stale`, see every write that was acknowledged at least this many seconds before the read.
        """
        nodes = self._operations.nodes
        # An embedded store can serve a plain read directly, without HTTP, unless a token has to be checked.
        if nodes.local and not nodes.has_token and (level, revision, min_revision, max_lag) == (None,) * 4:
            namespace = self._operations.namespace
            full_key = namespace.expand_key(key) if namespace.prefix else octets(key)
            # The result is `(entry,)`, or None to fall back to a request. Only requests appear in the debug log.
            direct_result = None if is_logging_requests() else nodes.local.get(bytes(full_key))
            if direct_result is not None:
                entry = direct_result[0]
                return namespace.strip_keys([entry])[0] if namespace.prefix and entry else entry

        return self._pool.run(
            self._operations.get(
                key, level=level, revision=revision, min_revision=min_revision, max_lag=max_lag, timeout=timeout
            )
        )

    def get_many(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[Entry | None]:
        """Read up to 1,024 keys as of one revision. Returns their entries in order, with None for missing keys."""
        listed = list_keys_to_get(keys)
        nodes = self._operations.nodes
        if nodes.local and not nodes.has_token and not is_logging_requests():
            namespace = self._operations.namespace
            full_keys = map(namespace.expand_key if namespace.prefix else octets, listed)
            entries = nodes.local.get_many([bytes(key) for key in full_keys])
            if entries is not None:
                return [namespace.strip_keys([each])[0] if namespace.prefix and each else each for each in entries]

        return self._pool.run(self._operations.get_many(listed, timeout=timeout))

    def ttl(self, key: Data, *, level: Level | None = None, timeout: Seconds | None = None) -> float | None:
        """Return the seconds until a key expires: `math.inf` if it has no lease, None if it does not exist."""
        return self._pool.run(self._operations.ttl(key, level=level, timeout=timeout))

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
    ) -> int:
        """Set a key. Returns the new revision.

        json: an object to store as JSON, instead of `value`. It may contain models of pydantic, dataclasses, dates
            and UUIDs. `Entry.json` reads it back.
        ttl: seconds, or a `timedelta`, until the key is removed, unless it is put again.
        lease: a lease that the key ends with, instead of `ttl`.
        if_revision: set the key only if this is the revision of its last change; 0: only if it does not exist. Raises
            PreconditionFailed otherwise.
        """
        return self._pool.run(
            self._operations.put(
                key,
                value,
                json=json,
                ttl=ttl,
                lease=lease,
                if_revision=if_revision,
                content_type=content_type,
                timeout=timeout,
            )
        )

    @overload
    def delete(
        self,
        key: Data,
        *,
        if_revision: int | None = None,
        return_revision: Literal[False] = False,
        timeout: Seconds | None = None,
    ) -> bool: ...

    @overload
    def delete(
        self,
        key: Data,
        *,
        if_revision: int | None = None,
        return_revision: Literal[True],
        timeout: Seconds | None = None,
    ) -> int: ...

    def delete(
        self,
        key: Data,
        *,
        if_revision: int | None = None,
        return_revision: bool = False,
        timeout: Seconds | None = None,
    ) -> int:
        """Remove a key. Returns whether it existed. `if_revision` works as in `put`.

        return_revision: return the revision of the delete instead; if there was no such key, that of the store.
        """
        return self._pool.run(
            self._operations.delete(key, if_revision=if_revision, return_revision=return_revision, timeout=timeout)
        )

    def add(
        self,
        key: Data,
        delta: int = 1,
        *,
        at_most: int | None = None,
        at_least: int | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Add to the number in a key, 0 if the key does not exist. Returns the sum.

        Raises Conflict if the value is not a number. The key keeps its lease or time to live.

        at_most, at_least: add only if the sum is within these limits, and else raise LimitExceeded. The limits are
            exact among any number of callers. A call that collides with another tries again for as long as needed, so
            `timeout` is for each request.
        """
        return self._pool.run(
            counters.add(self._operations, key, delta, at_most=at_most, at_least=at_least, timeout=timeout)
        )

    def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        *,
        timeout: Seconds | None = None,
    ) -> Transacted:
        """Execute `then` if all conditions in `when` hold, else `otherwise`; atomically, as one revision."""
        return self._pool.run(self._operations.txn(when, then, otherwise, timeout=timeout))

    def batch(self, changes: Iterable[Operation], *, timeout: Seconds | None = None) -> list[Any]:
        """Execute any number of transaction operations, in order. Returns their results.

        This is not atomic: it sends transactions of up to 256 operations. If it fails, the first ones may be applied
        and the rest not; if they wrote, the error's `outcome` is `unknown`, whatever its class. `timeout` is for each
        transaction.
        """
        return self._pool.run(bulk.batch(self._operations, changes, timeout=timeout))

    def put_many(
        self,
        entries: Mapping[Any, Data] | Iterable[tuple[Data, Data]],
        *,
        lease: str | Leased | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Set any number of keys, given as a mapping or as pairs. Returns the revision of the last change.

        This is not atomic, see `batch`. After a failure, it is safe to repeat, unless others have changed some of the
        keys.
        """
        return self._pool.run(bulk.put_many(self._operations, entries, lease=lease, timeout=timeout))

    def delete_range(
        self, prefix: Data = "", *, start: Data | None = None, end: Data | None = None, timeout: Seconds | None = None
    ) -> int:
        """Remove all keys that begin with `prefix`, or from `start` up to `end`, exclusive. Returns their number.

        This is not atomic: it removes up to 256 keys at a time, in order, and keys put meanwhile may remain. After a
        failure, repeat the call to remove the rest. `timeout` is for each part. To empty the whole store, pass
        `start=""`.
        """
        return self._pool.run(bulk.delete_range(self._operations, prefix, start=start, end=end, timeout=timeout))

    def range(
        self,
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
    ) -> Stream[Entry]:
        """Iterate over the entries whose keys begin with `prefix`, or from `start` up to `end`, exclusive.

        They are of one revision, and sorted by key bytes: descending with `reverse`. `timeout` is for each page.
        See `get` for `level`, `revision`, `min_revision` and `max_lag`.

        after: continue after this key, such as the last one of an earlier call with a `limit`.
        """
        source = pagination.range(
            self._operations,
            prefix,
            start=start,
            end=end,
            after=after,
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            level=level,
            revision=revision,
            min_revision=min_revision,
            max_lag=max_lag,
            timeout=timeout,
        )
        return Stream(self._pool, source)

    def count(
        self,
        prefix: Data = "",
        *,
        start: Data | None = None,
        end: Data | None = None,
        level: Level | None = None,
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Count the keys that `range` would return, without fetching them. The node still reads each key."""
        steps = pagination.count(
            self._operations,
            prefix,
            start=start,
            end=end,
            level=level,
            revision=revision,
            min_revision=min_revision,
            max_lag=max_lag,
            timeout=timeout,
        )
        return self._pool.run(steps)

    def watch(
        self,
        prefix: Data = "",
        *,
        key: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        after: int | None = None,
        catch_up: bool = True,
        previous: bool = False,
    ) -> Watch[Change]:
        """Iterate over every change in a range: in order, each once, without end.

        key: watch this key alone. With a `prefix` of "config/theme", changes of "config/theme-old" come too.
        after: begin after this revision; by default now.
        catch_up: if the store no longer keeps all changes since the last one, report the difference instead, marked
            with `Change.caught_up`. For this, the client lists the keys of the range at the beginning and remembers
            them. If False, the watch raises Compacted.
        previous: also report each key as it was before the change, in `Change.previous`.
        """
        source = pagination.watch(
            self._operations, prefix, key=key, start=start, end=end, after=after, catch_up=catch_up, previous=previous
        )
        watch = Watch(BlockingPool(), source)
        watch.begin()
        return watch

    def history(self, key: Data, *, limit: int | None = None, timeout: Seconds | None = None) -> list[Version]:
        """Return the kept versions of a key, newest first."""
        return self._pool.run(history.history(self._operations, key, limit=limit, timeout=timeout))

    def revision_at(self, time: Time, *, timeout: Seconds | None = None) -> int:
        """Return the revision that the store had at a time, to about a second.

        time: a datetime, local unless it has a zone; or a timedelta for how long ago. Raises Compacted if the history
            does not reach back so far, and Conflict if the cluster does not record times yet.
        """
        return self._pool.run(history.revision_at(self._operations, time, timeout=timeout))

    def plan_revert(self, prefix: Data, to: int | Time, *, timeout: Seconds | None = None) -> RevertPlan:
        """Find out how the keys of a prefix differ from an older revision or time. This changes nothing."""
        return self._pool.run(history.plan_revert(self._operations, prefix, to, timeout=timeout))

    def revert(self, plan: RevertPlan, *, in_parts: bool = False, timeout: Seconds | None = None) -> int:
        """Apply a plan from `plan_revert`, writing the old values as a new change. Returns the revision.

        Raises PreconditionFailed if a key with the prefix was created, changed or deleted since the plan was made,
        and ValueError if a client with another `namespace` made the plan.

        in_parts: allow a plan that takes several transactions. If one fails, those before it stay applied, and a new
            plan has the rest. `timeout` is for each.
        """
        return self._pool.run(history.revert(self._operations, plan, in_parts=in_parts, timeout=timeout))

    def usage(self, prefix: Data = "", *, timeout: Seconds | None = None) -> list[Usage]:
        """Return the keys and bytes of each folder below a prefix. Prefixes are full keys, even with a `namespace`.

        Keys in no folder count under `prefix` itself. The sums are not of one revision. `timeout` is for each page.
        """
        return self._pool.run(quotas.usage(self._operations, prefix, timeout=timeout))

    def quotas(self, *, timeout: Seconds | None = None) -> list[Quota]:
        """Return the quotas with their usage, by full keys. A non-admin user gets only those on its own keys."""
        return self._pool.run(quotas.quotas(self._operations, timeout=timeout))

    def set_quota(
        self, prefix: Data, *, keys_max: Limit = ..., bytes_max: Limit = ..., timeout: Seconds | None = None
    ) -> None:
        """Create a quota or change its limits, as an admin. `prefix` is a full key, even with a `namespace`.

        A limit that is left out stays, and None lifts it. Writes beyond a limit raise QuotaExceeded.
        """
        steps = quotas.set_quota(self._operations, prefix, keys_max=keys_max, bytes_max=bytes_max, timeout=timeout)
        self._pool.run(steps)

    def remove_quota(self, prefix: Data, *, timeout: Seconds | None = None) -> bool:
        """Remove a quota, as an admin. Returns whether it existed. `prefix` is a full key, as in `set_quota`."""
        return self._pool.run(quotas.remove_quota(self._operations, prefix, timeout=timeout))

    @overload
    def view(self, prefix: Data = "", *, interval: Seconds = 2.0) -> View[str]: ...

    @overload
    def view(self, prefix: Data = "", *, decode: Callable[[bytes], V], interval: Seconds = 2.0) -> View[V]: ...

    def view(
        self, prefix: Data = "", *, decode: Callable[[bytes], Any] = bytes.decode, interval: Seconds = 2.0
    ) -> View[Any]:
        """Read the keys with a prefix into a read-only mapping, which a thread keeps current until it is closed.

        Its keys are without the prefix. Reading it sends no request.

        decode: converts each value from bytes, by default to text; `json.loads` reads JSON. If it fails,
            the key keeps its last good value.
        interval: seconds between the checks that the view is current. Its `age` is about that much at most.
        """
        from raftkv_client.steps.view_sync import Follower  # noqa: PLC0415 - `logging` would slow down every start
        from raftkv_client.view import View  # noqa: PLC0415

        return View(Follower(self._operations, prefix, decode, interval))

    def lock(
        self,
        name: str,
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        holder: str | None = None,
        shared: bool = False,
    ) -> Lock:
        """Return a distributed lock for a `with` block. Threads that share the object also exclude each other.

        Locks are not reentrant. A second request through the same object raises RuntimeError. One through a new
        object raises Held if it has no `wait` and is inside the first lock's `with` block, and otherwise logs a
        warning and waits.

        A lock that is held during a fork stays with the parent. Under uWSGI, hold none when the import ends, or pass
        `--lazy-apps`: the thread that renews it can make the forked workers hang.

        In asyncio code, use `AsyncClient`. If you cannot, call `held = await asyncio.to_thread(lock.acquire)`,
        release `held`, and do not cancel the waiting task, because its thread would still acquire the lock.

        If the node hangs during the wait, the client usually notices within seconds after `ttl`, and queues again at
        the end. It cannot notice that if it may not read the lock, if more than 32 clients are queued, or if another
        has the same `holder`. The request then waits until `wait` is over, for an hour at most.

        With a `namespace`, the lock's name is in that namespace. Its `fence` works in the transactions of any client.

        ttl: seconds after which others can take the lock if its holder stops renewing it.
        wait: seconds to wait for other holders, without limit by default; 0: not at all. When they are over, `with`
            raises Held. In an outage, the client's `timeout` comes on top.
        holder: the name that others see; by default the host name and process id.
        shared: hold it as a reader, together with other readers. Readers and writers get it in order of arrival.
        """
        hold = Claim(self._operations, "locks", name, ttl=ttl, wait=wait, holder=holder, shared=shared)
        return Lock(self._pool, self._renewers, hold)

    @overload
    def locked(
        self,
        name: str,
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        shared: bool = False,
        skip: Literal[False] = False,
    ) -> Callable[[Callable[P, V]], Callable[P, V]]: ...

    @overload
    def locked(
        self, name: str, *, ttl: Seconds = 10.0, wait: Seconds | None = None, shared: bool = False, skip: bool
    ) -> Callable[[Callable[P, V]], Callable[P, V | None]]: ...

    def locked(
        self, name: str, *, ttl: Seconds = 10.0, wait: Seconds | None = None, shared: bool = False, skip: bool = False
    ) -> Callable[..., Any]:
        """Decorate a function, so that each call holds a lock. See `lock` for the other arguments.

        The function has no access to the lock. If you need its `fence`, use `with db.lock(...)` instead. For a
        literal brace in `name`, write two.

        name: may contain the function's arguments, as in `"report-{day}"` or `"mail-{user.id}"`.
        skip: if the lock is held, return None without calling the function; at once, or after `wait`.
        """
        from raftkv_client.decorators import lock_calls  # noqa: PLC0415 - `inspect` would slow down every start

        return lock_calls(partial(self.lock, ttl=ttl, shared=shared), name, wait=wait, skip=skip, is_async=False)

    def elect(self, name: str, holder: str, *, ttl: Seconds = 10.0, wait: Seconds | None = None) -> Lock:
        """Join an election: the program inside the `with` block is the leader, and `leader` returns its `holder`."""
        hold = Claim(self._operations, "elections", name, holder=holder, ttl=ttl, wait=wait)
        return Lock(self._pool, self._renewers, hold)

    def semaphore(
        self, name: str, holders: int, *, ttl: Seconds = 10.0, wait: Seconds | None = None, holder: str | None = None
    ) -> Lease:
        """Return a semaphore that admits up to `holders` clients at a time. All clients must pass the same number."""
        hold = Claim(self._operations, "semaphores", name, ttl=ttl, wait=wait, holder=holder, holders=holders)
        return Lease(self._pool, self._renewers, hold)

    def lease(self, ttl: Seconds = 10.0) -> Lease:
        """A lease for keys: those set with `put(key, value, lease=lease)` exist while the `with` block runs.

        ttl: seconds until they are removed if the program dies.
        """
        hold = Hold(self._operations, ttl)
        return Lease(self._pool, self._renewers, hold)

    def keep_alive(self, lease: str | Leased, *, timeout: Seconds | None = None) -> bool:
        """Renew a lease for its full time to live. Returns whether it still existed.

        Leases and locks held by a `with` block are renewed automatically.
        """
        return self._pool.run(self._operations.keep_alive(lease, timeout=timeout))

    def line(
        self,
        name: str,
        *,
        kind: Literal["locks", "elections", "semaphores"] = "locks",
        timeout: Seconds | None = None,
    ) -> Line:
        """Return the holders of a lock, election or semaphore, and those waiting for it."""
        return self._pool.run(self._operations.line(name, kind=kind, timeout=timeout))

    def leader(self, election: str, *, timeout: Seconds | None = None) -> str | None:
        """Return the name of an election's leader, or None if there is none."""
        return self._pool.run(self._operations.leader(election, timeout=timeout))
