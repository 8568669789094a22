"""Exchanges an external credential, such as a JWT, for a longer-lived token of the same user.

DESIGN.md has the reasons.
"""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import chain
from time import time
from typing import Final, NamedTuple

from raftkv_core import commands
from raftkv_core.errors import Refused
from raftkv_core.interfaces.extensions import SignedIn
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Status, raise_for_status
from raftkv_server.auth.administration import await_reachable
from raftkv_server.auth.authorized_store import await_new_rights
from raftkv_server.auth.plugin_runner import EXPIRES_MAX_S, require_unexpired
from raftkv_server.auth.token_format import derive_token, derive_tokens, digest_of
from raftkv_server.auth.user_cache import UserCache
from raftkv_server.fsm.user_records import Token

__all__ = ["Exchanged", "exchange"]

TOKENS_MAX: Final = 256
"""A user with this many tokens gets no more by exchange, because all users' tokens must fit into one row."""
OLDER_MEMBERS_TIMEOUT_S: Final = 1.0
"""How long to wait for 0.1.5 members, which reject a token until they have applied it.

etcdctl allows two seconds for a login.
"""
SALTS: Final = 64
"""Number of salts that distinguish the tokens that one credential gets within a second.

A salt is not stored, so a login tries all.
"""
_FORMAT: Final = 8
"""From this format on, tokens record issuer and person, and no member runs 0.1.5."""


class Exchanged(NamedTuple):
    name: str
    token: bytes
    expires_s: int


async def exchange(store: Store, users: UserCache, credential: bytes, identity: SignedIn) -> Exchanged | None:
    """Return the RaftKV token for an external credential, creating it if necessary.

    Returns None if a new token is needed but is not allowed for the credential's issuer. Raises RequestError.
    """
    expires_s = int(min(identity.expires_s + identity.exchange_s, EXPIRES_MAX_S))
    has_expired = identity.expires_s <= time()
    if not (identity.exchange_s or has_expired):
        return None

    caller = users.signed_in(identity)
    salt = users.number % SALTS

    # Return the token from an earlier exchange of this credential, trying those with the expected expiry first.
    for stored in sorted(caller.tokens, key=lambda each: each.expires_s != expires_s):
        # An expired credential gets no new token, so look for one from before a change of exchange_s too.
        if stored.expires_s > time() and (stored.expires_s == expires_s or has_expired):
            token = _derive_again(credential, stored.person or identity.person, stored)
            if token:
                return Exchanged(caller.name, token, stored.expires_s)
            await asyncio.sleep(0)

    require_unexpired(identity)
    unexpired_count = sum(not 0 < each.expires_s <= time() for each in caller.tokens)
    if unexpired_count >= TOKENS_MAX:
        raise Refused(
            f"{caller.name} has {TOKENS_MAX} tokens already; ask an admin to shorten their lifetime (exchange_s)",
            code="too_many_tokens",
        )

    now_s = int(time())
    status = await store.status()
    # A new store may use its format before the leader has raised it. Until all members have reported that they read
    # that format, the node refuses the command as retryable.
    can_record_origin = max(status["format"], status.get("new_cluster_format", 0)) >= _FORMAT
    has_older_members = not can_record_origin and bool(status.get("members_to_upgrade"))
    if has_older_members:  # the job may log in again at a member of 0.1.5
        token = derive_token(credential, expires_s, identity.person)
    else:
        [token] = derive_tokens(credential, now_s, expires_s, identity.person, [salt])

    with_origin = partial(commands.name_add_exchanged, issuer=identity.issuer, person=identity.person)
    add = with_origin if can_record_origin else commands.name_add
    command = add(caller.name, digest=digest_of(token), now_s=now_s, expires_s=expires_s)
    # Sent as the user itself, so the state machine rejects it rather than recreate a removed user or token.
    outcome = await store.propose(caller.head + command)
    if outcome.status == Status.RIGHTS_CHANGED:  # also when another job's token has just expired
        await await_new_rights(caller, lambda: users.signed_in(identity))
        return await exchange(store, users, credential, identity)

    number = raise_for_status(outcome).payload
    if has_older_members:
        await await_reachable(store, number, OLDER_MEMBERS_TIMEOUT_S)
    elif users.number < number:  # or the next login here would store a second token
        await users.catch_up()
    return Exchanged(caller.name, token, expires_s)


def _derive_again(credential: bytes, person: str, stored: Token) -> bytes | None:
    """Recompute the secret of a stored token from `credential`; None if the token came from another credential."""
    salted = derive_tokens(credential, stored.created_s, stored.expires_s, person, range(SALTS))
    candidates = chain([derive_token(credential, stored.expires_s, person)], salted)
    return next((each for each in candidates if digest_of(each) == stored.digest), None)
