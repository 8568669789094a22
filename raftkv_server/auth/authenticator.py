"""Authenticates a request, and returns a store restricted to the caller's permissions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from time import time
from typing import Any, Final

from raftkv_core.interfaces.extensions import SignIn
from raftkv_core.interfaces.transport import Store
from raftkv_server._util.pause_detector import boottime
from raftkv_server._util.renamed_arguments import renamed_arguments
from raftkv_server._util.resolved_config import own_config
from raftkv_server.auth.async_sign_in import WaitingSignIn
from raftkv_server.auth.authorized_store import LimitedStore, OpenStore
from raftkv_server.auth.caller_permissions import Caller, Unauthorized, Validity
from raftkv_server.auth.passwords import Passwords
from raftkv_server.auth.plugin_runner import SignIns, require_unexpired, selected_sign_ins
from raftkv_server.auth.token_exchange import Exchanged, exchange
from raftkv_server.auth.token_files import TokenFile
from raftkv_server.auth.token_format import TOKEN_PREFIX, is_current_exchange
from raftkv_server.auth.user_cache import UserCache
from raftkv_server.auth.write_checks import checks_of
from raftkv_server.locks import Claims
from raftkv_server.rates.usage_reporter import Meter

__all__ = ["Access", "Authenticator", "subject_of"]

START_TIMEOUT_S: Final = 1.0
"""How long `start` waits for the user list from the node."""
SWEEP_INTERVAL_S: Final = 10.0
CACHED_CALLERS_MAX: Final = 20_000
"""Limit on the callers that an authenticator caches.

Only valid credentials are cached, so unauthenticated clients cannot fill it.
"""


def subject_of(certificate: Mapping[str, Any] | None) -> str:
    """Return the common name of a verified certificate from `getpeercert()`; "" unless it has exactly one."""
    parts = (certificate or {}).get("subject", ())
    names: list[str] = [value for part in parts for kind, value in part if kind == "commonName"]
    return names[0] if len(names) == 1 else ""


def _token_files_of_node() -> list[TokenFile]:
    """Open the token files of all the node's listeners, also of those that other processes serve."""
    config = own_config()
    tables = [each.settings for each in (*config.transports, config.consensus)] if config else []
    paths = {table.get(key) for table in tables for key in ("token_file", "join_token_file")}
    return [TokenFile(Path(path), may_be_empty=True, is_required=False) for path in paths if path]


class Access:
    """The authentication and authorization state of one process. Use it only on the event loop's thread."""

    def __init__(self, store: Store, sign_ins: Mapping[str, SignIn] | None = None) -> None:
        """Set up this process's user cache, password verification and usage metering for `store`.

        `sign_ins` are the authentication plugins by name; by default the configured ones. Raises ConfigError.
        """
        self._store = store
        sign_ins = selected_sign_ins() if sign_ins is None else sign_ins
        self._sign_ins = SignIns(store, sign_ins)
        self._files = _token_files_of_node() if sign_ins else []
        self._users = UserCache(store, checks_of(store).shown_rules, self._sign_ins.report_untrusted_issuers)
        self._new_tokens = WaitingSignIn("exchange", lambda _token: self._users.catch_up(), self._sign_ins.log_fault)
        self._passwords = Passwords(store, self._users)
        self._meter = Meter(store)
        self._claims: dict[bytes, Claims] = {}
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start syncing the user list from the node. Until it has arrived, users get Unavailable."""
        work = (self._users.follow(), self._users.review(), *self._sign_ins.background_work())
        self._tasks = [*map(asyncio.ensure_future, work)]
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._users.has_asked.wait(), START_TIMEOUT_S)

    async def close(self) -> None:
        """Stop the background tasks. Call this before the store is closed."""
        tasks = [*self._tasks, *self._sign_ins.questions(), *self._new_tokens.asking.values()]
        self._tasks = []
        for task in tasks:
            task.cancel()
        for task in tasks:
            with suppress(asyncio.CancelledError):
                await task
        self._passwords.close()
        await self._meter.close()
        await self._users.reported()

    def door(self, *, token_file: str = "", names: bool = False) -> Authenticator:
        """Create the authenticator of one listener.

        It admits anonymous clients unless there is a `token_file`, or `names` requires users. Raises ConfigError for
        an unusable file.
        """
        store_class = LimitedStore if token_file or names else OpenStore
        make_store = partial(store_class, self._store, self._users, self._claims, meter=self._meter)
        file = TokenFile(Path(token_file), may_be_empty=names) if token_file else None
        if file:
            self._files.append(file)

        config = own_config()
        label = config.security.audit_admin_name if config else ""
        return Authenticator(
            self._users,
            make_store,
            file,
            names=names,
            find=self._find,
            label=label,
            exchange=self._exchange,
            catch_up=self._new_tokens.identify,
            passwords=self._passwords,
        )

    def _find(self, token: bytes, subject: str) -> Caller:
        """Authenticate a credential that is not in the listener's token file.

        RaftKV's own tokens never reach an authentication plugin, even if they are invalid or belong to another
        listener.
        """
        if not token or token.startswith(TOKEN_PREFIX):
            return self._users.caller(token, subject)
        if any(file.allows(token) for file in self._files):
            raise self._sign_ins.unknown()
        return self._users.signed_in(require_unexpired(self._sign_ins.identify(token)))

    async def _exchange(self, credential: bytes) -> Exchanged | None:
        if not credential or credential.startswith(TOKEN_PREFIX) or any(f.allows(credential) for f in self._files):
            return None
        identity = self._sign_ins.identify(credential)
        return await exchange(self._store, self._users, credential, identity)


class Authenticator:
    """Authenticates the clients of one listener."""

    @renamed_arguments(follower="users")
    def __init__(
        self,
        users: UserCache,
        limit: Callable[[Callable[[], Caller]], LimitedStore],
        file: TokenFile | None,
        *,
        names: bool,
        find: Callable[[bytes, str], Caller] | None = None,
        label: str = "",
        exchange: Callable[[bytes], Awaitable[Exchanged | None]] | None = None,
        catch_up: Callable[[bytes], object] | None = None,
        passwords: Passwords | None = None,
    ) -> None:
        """Create an authenticator that accepts the tokens in `file` and the credentials of stored users.

        If there is no `file` and `names` is false, authentication is off, and every client is an admin.
        `catch_up(token)` raises SignInPending until the cache `users` has all changes made before the first call with
        that token.
        """
        self._exchange = exchange
        self._catch_up = catch_up
        self._passwords = passwords
        self._sweep_at = 0.0
        self._label = label
        self._find = find or users.caller
        self._users = users
        self._limit = limit
        self._file = file
        self.is_open = file is None and not names
        """Whether authentication is off: every client is an admin, and credentials are ignored."""
        self._anonymous_store = limit(partial(Caller, Validity(inf))) if self.is_open else None
        self._callers: dict[bytes | str, LimitedStore] = {}

    def enter(self, token: bytes = b"", subject: str = "", address: str = "") -> LimitedStore:
        """Authenticate a caller, and return a store restricted to its permissions.

        A token takes precedence over the certificate's `subject`. The audit log records the client's `address`, and
        `raftkv top` shows it for anonymous callers.

        Raises Unauthorized for a bad credential, and Unavailable while this node cannot confirm that its user list is
        current. Raises SignInPending if the caller must wait and try again: an authentication plugin is still
        querying its identity provider, or a newly issued token has not reached this process yet.
        """
        if self._anonymous_store is not None:
            return self._anonymous_store.at(address)
        credential = token or subject
        store = self._callers.get(credential)
        if store is not None and boottime() <= store.trust.until:  # cached, and still valid
            return store if store.name else store.at(address)

        try:
            if store is None:
                store = self._limit(partial(self._caller, token, subject))
            else:
                store.refresh_caller()
        except Unauthorized as error:
            if store is None and self._catch_up and is_current_exchange(token, time()):
                self._catch_up(token)  # another worker or member may just have made it
            self._callers.pop(credential, None)
            self._users.refused(error, "", address=address)
            raise

        now = boottime()
        if now >= self._sweep_at:  # evict stale entries, such as those of removed or expired tokens
            self._sweep_at = now + SWEEP_INTERVAL_S
            self._callers = {each: its for each, its in self._callers.items() if now <= its.trust.until}

        if len(self._callers) >= CACHED_CALLERS_MAX:
            self._callers.clear()
        self._callers[credential] = store
        return store if store.name else store.at(address)

    async def exchange(self, credential: bytes, address: str = "") -> Exchanged | None:
        """Exchange an external credential for a longer-lived token; return None if that is not allowed.

        Raises like `enter`, and like a write.
        """
        try:
            return await self._exchange(credential) if self._exchange and not self.is_open else None
        except Unauthorized as error:
            self._users.refused(error, "", address=address)
            raise

    async def log_in(self, name: str, password: bytes, address: str = "") -> bytes | None:
        """Verify a user's password and return a session token; None if the password is wrong. Raises like a write."""
        if self._passwords is None or self.is_open or password.startswith(TOKEN_PREFIX):
            return None
        if self._file is not None and self._file.allows(password):  # it must work without a leader
            return None
        return await self._passwords.log_in(name, password, address)

    @property
    def user_changes(self) -> int:
        """The version of the user list that this process has cached."""
        return self._users.number

    async def refresh_users(self) -> None:
        """Update the cached users with all changes acknowledged so far. Needs a quorum. Raises RequestError."""
        await self._users.catch_up()

    async def hash_password(self, name: str, password: bytes) -> str:
        """Return the password hash to pass to `commands.password_set` for the user `name`.

        If the user already has this password, the stored hash is returned, so that the user's sessions stay valid.
        Call this only on behalf of an admin. Raises RequestError.
        """
        assert self._passwords is not None, "only an authenticator from `Access.door` can check passwords"
        return await self._passwords.hash_password(name, password)

    def _caller(self, token: bytes, subject: str) -> Caller:
        file = self._file
        if token and file is not None and file.allows(token):
            return Caller(Validity(boottime() + file.unchanged_s()), label=self._label)
        if not token and not subject:
            raise Unauthorized("this listener requires a token")
        return self._find(token, subject)
