"""Exchanges a sign-in's credential for a token of the same name that outlives it. DESIGN.md has the reasons."""

from __future__ import annotations

from time import time
from typing import Final, NamedTuple

from raftkv_core import commands
from raftkv_core.errors import Refused
from raftkv_core.interfaces.extensions import SignedIn
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Status, raise_for_status
from raftkv_server.auth.administration import await_reachable
from raftkv_server.auth.limited import await_new_rights
from raftkv_server.auth.sign_ins import EXPIRES_MAX_S, require_unexpired
from raftkv_server.auth.tokens import derive_token, digest_of
from raftkv_server.auth.user_cache import UserCache

__all__ = ["Exchanged", "exchange"]

TOKENS_MAX: Final = 256
"""A name with this many tokens gets no more by exchange: all names' tokens must fit into one row."""
OLDER_MEMBERS_TIMEOUT_S: Final = 1.0
"""Members of 0.1.5 refuse a token until they have heard of it. etcdctl gives a login two seconds."""


class Exchanged(NamedTuple):
    name: str
    token: bytes
    expires_s: int


async def exchange(store: Store, users: UserCache, credential: bytes, identity: SignedIn) -> Exchanged:
    """Return the one token of this credential, and store it first if it is new. Raises RequestError."""
    expires_s = int(min(identity.expires_s + identity.exchange_s, EXPIRES_MAX_S))
    token = derive_token(credential, expires_s, identity.person)
    digest, caller = digest_of(token), users.signed_in(identity)
    if time() >= expires_s or all(each.digest != digest for each in caller.tokens):
        require_unexpired(identity)
        if len(caller.tokens) >= TOKENS_MAX:
            raise Refused(
                f"{caller.name} has {TOKENS_MAX} tokens already; ask an admin to shorten exchange_s",
                code="too_many_tokens",
            )
        is_mixed = bool((await store.status()).get("members_to_upgrade"))
        command = commands.name_add(caller.name, digest=digest, now_s=int(time()), expires_s=expires_s)
        # It is sent as the name itself, so apply refuses it rather than bring a removed name back.
        outcome = await store.propose(caller.head + command)
        if outcome.status == Status.RIGHTS_CHANGED:  # also when another job's token has just expired
            await await_new_rights(caller, lambda: users.signed_in(identity))
            return await exchange(store, users, credential, identity)
        number = raise_for_status(outcome).payload
        if is_mixed:
            await await_reachable(store, number, OLDER_MEMBERS_TIMEOUT_S)
    return Exchanged(caller.name, token, expires_s)
