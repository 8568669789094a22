"""Runs an asynchronous authentication plugin with bounded concurrency, a timeout and cached results."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import Final, NamedTuple

from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.interfaces.extensions import SignedIn
from raftkv_server._util.pause_detector import boottime
from raftkv_server.auth.caller_permissions import SignInPending
from raftkv_server.auth.token_format import digest_of

__all__ = ["AsyncSignInCache"]

TIMEOUT_S: Final = 5.0
PENDING_QUERIES_MAX: Final = 64
"""Maximum concurrent checks of new credentials.

Accepted credentials get as many again, so that unauthenticated clients cannot delay them.
"""
CACHED_RESULTS_MAX: Final = 10_000
"""Cache size for accepted credentials, and separately for all others."""
REVALIDATE_S: Final = 10.0
KEEP_S: Final = 30.0
"""How long a cached result stays valid, so that no caller waits while it is refreshed."""
FAILURE_KEEP_S: Final = 1.0


class _CachedResult(NamedTuple):
    refresh_at: float = -inf
    valid_until: float = -inf
    identity: SignedIn | None = None
    error: tuple[type[InvalidRequest | Unavailable], str] | None = None


class AsyncSignInCache:
    def __init__(
        self, name: str, identify: Callable[[bytes], Awaitable[SignedIn | None]], log_fault: Callable[[str], str]
    ) -> None:
        """Wrap `identify`, the asynchronous credential check of the authentication plugin `name`.

        `log_fault` logs the current exception of the named plugin, and returns the client's error message.
        """
        self._name = name
        self._identify = identify
        self._log_fault = log_fault
        self._accepted: dict[bytes, _CachedResult] = {}
        self._not_accepted: dict[bytes, _CachedResult] = {}
        self.pending_queries: dict[bytes, asyncio.Task[None]] = {}

    def identify(self, credential: bytes) -> SignedIn | None:
        """Return the authentication plugin's cached result for `credential`; refresh it in the background when due.

        The result is an identity, None for a credential that the plugin does not recognize, or an error that is
        raised again. Without a valid result, raises SignInPending, on which the caller can wait for the plugin.
        """
        digest = digest_of(credential)
        now = boottime()
        cached = self._accepted.get(digest) or self._not_accepted.get(digest) or _CachedResult()
        # Accepted credentials get extra capacity, so that a flood of unknown ones cannot block their refresh.
        pending_max = 2 * PENDING_QUERIES_MAX if cached.identity else PENDING_QUERIES_MAX
        has_capacity = len(self.pending_queries) < pending_max
        needs_query = now >= cached.refresh_at and digest not in self.pending_queries
        if needs_query and has_capacity:
            self.pending_queries[digest] = asyncio.ensure_future(self._query_plugin(credential, digest))

        if now < cached.valid_until:
            if cached.error is not None:
                error_type, message = cached.error
                raise error_type(message)
            return cached.identity

        if digest not in self.pending_queries:
            raise Unavailable(f"sign-in plugin {self._name} is checking too many tokens; retry")
        pending = SignInPending(f"sign-in plugin {self._name} is checking the token; retry")
        pending.answered = self.pending_queries[digest]
        raise pending

    async def _query_plugin(self, credential: bytes, digest: bytes) -> None:
        """Have the authentication plugin verify a credential, and cache the identity or error under its `digest`."""
        started_at = boottime()
        result = _CachedResult(refresh_at=started_at + REVALIDATE_S, valid_until=started_at + KEEP_S)
        try:
            identity = await asyncio.wait_for(self._identify(credential), TIMEOUT_S)
            result = result._replace(identity=identity)
        except InvalidRequest as rejection:
            result = result._replace(error=(InvalidRequest, str(rejection)))
        except asyncio.TimeoutError:
            message = f"sign-in plugin {self._name} timed out after {TIMEOUT_S:g} s; retry"
            result = self._result_after_outage(digest, message)
        except Unavailable as error:
            result = self._result_after_outage(digest, str(error))
        except Exception:  # noqa: BLE001
            # A failure of the plugin does not mean that the credential is invalid.
            message = self._log_fault(self._name)
            result = self._result_after_outage(digest, message)
        finally:
            del self.pending_queries[digest]

        self._cache_result(digest, result)

    def _cache_result(self, digest: bytes, result: _CachedResult) -> None:
        """Replace a credential's cached result, evicting the oldest entry if the cache is full."""
        self._accepted.pop(digest, None)
        self._not_accepted.pop(digest, None)
        cache = self._accepted if result.identity else self._not_accepted
        if len(cache) >= CACHED_RESULTS_MAX:
            oldest = next(iter(cache))
            del cache[oldest]
        cache[digest] = result

    def _result_after_outage(self, digest: bytes, why: str) -> _CachedResult:
        """Return what to cache for a credential after the authentication plugin failed to verify it.

        That is the earlier result while it remains valid, and otherwise a short-lived Unavailable error with the text
        `why`.
        """
        retry_at = boottime() + FAILURE_KEEP_S
        earlier = self._accepted.get(digest) or self._not_accepted.get(digest) or _CachedResult()
        if earlier.valid_until > retry_at:
            return earlier._replace(refresh_at=retry_at)
        return _CachedResult(retry_at, retry_at, error=(Unavailable, why))
