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

__all__ = ["WaitingSignIn"]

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
    ask_at: float = -inf
    until: float = -inf
    identity: SignedIn | None = None
    error: tuple[type[InvalidRequest | Unavailable], str] | None = None


class WaitingSignIn:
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
        self._others: dict[bytes, _CachedResult] = {}
        self.asking: dict[bytes, asyncio.Task[None]] = {}

    def identify(self, credential: bytes) -> SignedIn | None:
        """Return the cached identity for `credential`, and refresh it in the background when due.

        Raises SignInPending until the plugin has delivered a result.
        """
        digest = digest_of(credential)
        now = boottime()
        result = self._accepted.get(digest) or self._others.get(digest) or _CachedResult()
        pending_max = 2 * PENDING_QUERIES_MAX if result.identity else PENDING_QUERIES_MAX
        has_capacity = len(self.asking) < pending_max
        if now >= result.ask_at and digest not in self.asking and has_capacity:
            self.asking[digest] = asyncio.ensure_future(self._query_plugin(credential, digest))

        if now < result.until:
            if result.error is not None:
                error_type, message = result.error
                raise error_type(message)
            return result.identity

        if digest not in self.asking:
            raise Unavailable(f"sign-in plugin {self._name} is checking too many tokens; retry")
        pending = SignInPending(f"sign-in plugin {self._name} is checking the token; retry")
        pending.answered = self.asking[digest]
        raise pending

    async def _query_plugin(self, credential: bytes, digest: bytes) -> None:
        """Ask the plugin about a credential, and cache its identity or the error."""
        began = boottime()
        result = _CachedResult(began + REVALIDATE_S, began + KEEP_S)
        try:
            result = result._replace(identity=await asyncio.wait_for(self._identify(credential), TIMEOUT_S))
        except InvalidRequest as error:
            result = result._replace(error=(InvalidRequest, str(error)))
        except asyncio.TimeoutError:
            result = self._failure(digest, f"sign-in plugin {self._name} timed out after {TIMEOUT_S:g} s; retry")
        except Exception as error:  # noqa: BLE001 - the issuer may be down; the credential may be valid
            why = str(error) if isinstance(error, Unavailable) else self._log_fault(self._name)
            result = self._failure(digest, why)
        finally:
            del self.asking[digest]

        self._accepted.pop(digest, None)
        self._others.pop(digest, None)
        cache = self._accepted if result.identity else self._others
        if len(cache) >= CACHED_RESULTS_MAX:
            del cache[next(iter(cache))]  # the oldest
        cache[digest] = result

    def _failure(self, digest: bytes, why: str) -> _CachedResult:
        """Return what to cache for a credential after the authentication plugin failed to verify it.

        That is the earlier result while it remains valid, and otherwise a short-lived Unavailable error with the text
        `why`.
        """
        retry_at = boottime() + FAILURE_KEEP_S
        earlier = self._accepted.get(digest) or self._others.get(digest) or _CachedResult()
        if earlier.until > retry_at:
            return earlier._replace(ask_at=retry_at)
        return _CachedResult(retry_at, retry_at, error=(Unavailable, why))
