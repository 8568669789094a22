"""Derives the session token that all password logins of a user share, in every process. DESIGN.md has the reasons."""

from __future__ import annotations

import time
from typing import Final

from raftkv_core import commands
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Status, raise_for_status
from raftkv_server.auth.caller_permissions import Caller
from raftkv_server.auth.token_format import derive_tokens, digest_of
from raftkv_server.auth.user_cache import UserCache
from raftkv_server.fsm.user_records import LOGIN, Token

__all__ = ["find_login", "store_login"]

LOGIN_S: Final = 10 * 365 * 86_400
"""Lifetime of the random session tokens in old stores. Derived tokens last longer, which tells them apart."""
_EXTRA_S_MAX: Final = 86_400
"""Bound on the extra lifetime, which varies with the user list's version so that a revoked token never recurs."""


def find_login(caller: Caller, secret: bytes) -> bytes | None:
    """Return the user's unexpired session token, derived from the password's `secret`; None if there is none."""
    for stored in caller.tokens:
        if stored.is_login and not _is_random(stored) and stored.expires_s > time.time():
            token = _derive(caller.name, secret, stored.created_s, stored.expires_s)
            if digest_of(token) == stored.digest:
                return token
    return None


async def store_login(store: Store, users: UserCache, caller: Caller, secret: bytes) -> None:
    """Try to store a new session token, or evict an old one if the user list is full.

    Repeat this until `find_login` succeeds. Raises RequestError.
    """
    now_s = int(time.time())
    expires_s = now_s + LOGIN_S + 1 + users.number % _EXTRA_S_MAX
    digest = digest_of(_derive(caller.name, secret, now_s, expires_s))
    command = commands.name_add_exchanged(
        caller.name, digest=digest, now_s=now_s, expires_s=expires_s, issuer="", person=LOGIN
    )
    # Sent as the user itself, so the state machine rejects it after a password change.
    outcome = await store.propose(caller.head + command)
    if outcome.status == Status.TOO_LARGE:
        eviction = _plan_eviction(users)
        if eviction:
            outcome = await store.propose(eviction)
    if outcome.status != Status.RIGHTS_CHANGED:
        raise_for_status(outcome)


def _plan_eviction(users: UserCache) -> bytes | None:
    """Build a command that frees space in the user list by removing a session token; None if there is no candidate.

    The candidates are the unused random tokens of an old store. The token is taken from the user who has the most.
    """
    spare = {name: [*filter(_is_random, tokens)] for name, tokens in users.unused_logins().items()}
    name = max(spare, key=lambda each: len(spare[each]), default="")
    owner = users.with_password(name) if spare.get(name) else None
    if owner is None:
        return None

    # Other processes may still use some of them. The middle one is the safest: long-running clients hold the oldest
    # tokens, and most others the newest.
    middle = spare[name][(len(spare[name]) - 1) // 2]
    return owner.head + commands.name_remove(name, token_id=middle.id)


def _is_random(login: Token) -> bool:
    return login.expires_s - login.created_s == LOGIN_S


def _derive(name: str, secret: bytes, created_s: int, expires_s: int) -> bytes:
    """Derive a session token.

    The token has the same format as tokens issued in exchange for an external credential. A process that receives an
    unknown token of that format refreshes its user cache.
    """
    [token] = derive_tokens(secret + name.encode(), created_s, expires_s, "", [0])
    return token
