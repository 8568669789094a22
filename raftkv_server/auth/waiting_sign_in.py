"""Runs a sign-in whose `identify` is a coroutine: in tasks of bounded number and time, with cached answers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import Final, NamedTuple

from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.interfaces.extensions import SignedIn
from raftkv_server._util.pause_detector import boottime
from raftkv_server.auth.callers import SignInPending
from raftkv_server.auth.tokens import digest_of

__all__ = ["WaitingSignIn"]

TIMEOUT_S: Final = 5.0
ASKING_MAX: Final = 64
"""Questions at a time about new credentials, and as many about accepted ones, which strangers thus cannot delay."""
ANSWERS_MAX: Final = 10_000
"""Accepted credentials that are kept, and as many others."""
ASK_AGAIN_S: Final = 10.0
KEEP_S: Final = 30.0
"""An answer serves this long, so that no caller waits while the sign-in is asked again."""
FAILURE_KEEP_S: Final = 1.0


class _Answer(NamedTuple):
    ask_at: float = -inf
    until: float = -inf
    identity: SignedIn | None = None
    error: tuple[type[InvalidRequest | Unavailable], str] | None = None


class WaitingSignIn:
    def __init__(
        self, name: str, identify: Callable[[bytes], Awaitable[SignedIn | None]], log_fault: Callable[[str], str]
    ) -> None:
        """`log_fault` logs the current exception of the named sign-in, and returns what to tell the client."""
        self._name = name
        self._identify = identify
        self._log_fault = log_fault
        self._accepted: dict[bytes, _Answer] = {}
        self._others: dict[bytes, _Answer] = {}
        self.asking: dict[bytes, asyncio.Task[None]] = {}

    def identify(self, credential: bytes) -> SignedIn | None:
        """Answer like a sign-in that does not wait. Raises SignInPending until there is an answer."""
        digest, now = digest_of(credential), boottime()
        answer = self._accepted.get(digest) or self._others.get(digest) or _Answer()
        has_room = len(self.asking) < ASKING_MAX * (2 if answer.identity else 1)
        if now >= answer.ask_at and digest not in self.asking and has_room:
            self.asking[digest] = asyncio.ensure_future(self._ask(credential, digest))
        if now < answer.until:
            if answer.error is not None:
                raise answer.error[0](answer.error[1])
            return answer.identity
        if digest not in self.asking:
            raise Unavailable(f"the sign-in {self._name} is checking too many tokens; retry")
        pending = SignInPending(f"the sign-in {self._name} is checking the token; retry")
        pending.answered = self.asking[digest]
        raise pending

    async def _ask(self, credential: bytes, digest: bytes) -> None:
        began = boottime()
        answer = _Answer(began + ASK_AGAIN_S, began + KEEP_S)
        try:
            answer = answer._replace(identity=await asyncio.wait_for(self._identify(credential), TIMEOUT_S))
        except InvalidRequest as error:
            answer = answer._replace(error=(InvalidRequest, str(error)))
        except asyncio.TimeoutError:
            answer = self._failure(digest, f"the sign-in {self._name} did not answer within {TIMEOUT_S:g} s; retry")
        except Exception as error:  # noqa: BLE001 - its issuer may be away, which says nothing of the credential
            why = str(error) if isinstance(error, Unavailable) else self._log_fault(self._name)
            answer = self._failure(digest, why)
        finally:
            del self.asking[digest]
        self._accepted.pop(digest, None)
        self._others.pop(digest, None)
        kept = self._accepted if answer.identity else self._others
        if len(kept) >= ANSWERS_MAX:
            del kept[next(iter(kept))]
        kept[digest] = answer

    def _failure(self, digest: bytes, why: str) -> _Answer:
        """Keep an earlier answer for as long as it serves."""
        retry_at = boottime() + FAILURE_KEEP_S
        earlier = self._accepted.get(digest) or self._others.get(digest) or _Answer()
        if earlier.until > retry_at:
            return earlier._replace(ask_at=retry_at)
        return _Answer(retry_at, retry_at, error=(Unavailable, why))
