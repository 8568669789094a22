"""Keeps one process's copy of the users up to date, and looks callers up in it."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from math import inf
from time import time
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raftkv_core.commands.key_permissions import Permission
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.errors import RequestError, Unavailable
from raftkv_core.interfaces.extensions import SignedIn
from raftkv_core.interfaces.transport import NamesNews, Store
from raftkv_server._util.pause_detector import boottime
from raftkv_server._util.watch_guards import Guard
from raftkv_server.auth.caller_permissions import Caller, Unauthorized, Validity
from raftkv_server.auth.token_format import digest_of, person_in, refusal_of
from raftkv_server.fsm.user_records import Role, Token, User, decode_users

__all__ = ["UserCache", "VisibleRoles"]

RETRY_INTERVAL_S: Final = 0.1
"""Delay before retrying a node that did not respond."""
CHECK_INTERVAL_S: Final = 1.0
"""How often running watches and waits are re-authorized, to notice removed or expired tokens and a stale cache."""
SIGN_IN_KEEP_S: Final = 10.0
"""How long an authentication plugin's result is cached; the issuer may revoke a signing key."""
REFUSALS_PER_S_MAX: Final = 10
"""Maximum audit log refusals per second, user and process, so that an anonymous flood hides nothing else.

The next line that is written counts the omitted ones.
"""

_UNKNOWN_CREDENTIAL: Final = ("", 0)

_logger = logging.getLogger("raftkv.transport")


class OwnPermissions(NamedTuple):
    """The permissions granted directly to a user with `raftkv token add`, rather than through roles."""

    read: Sequence[str]
    write: Sequence[str]
    backup: bool
    metrics: bool

    @classmethod
    def of(cls, user: User) -> OwnPermissions:
        return cls(user.read, user.write, user.backup, user.metrics)


class VisibleRoles(NamedTuple):
    """The users and roles that a caller may see, each in the order of their names."""

    of_users: Mapping[str, Sequence[str]]
    """The roles of each user. An admin has the role `root`."""
    permissions: Mapping[str, Sequence[Permission]]
    """The permissions of each role."""
    own: Mapping[str, OwnPermissions] = MappingProxyType({})
    """Each user's direct permissions, excluding those from roles."""


def _only_monitors(known: User) -> bool:
    """Whether a user has only the `metrics` permission.

    Such a user is accepted even while the cached user list may be out of date: the user can read no keys, and metrics
    matter most when there is no leader.
    """
    return known.metrics and not (known.admin or known.backup or known.read or known.write or known.roles)


class UserCache:
    """This process's cache of users and roles, kept in sync with the node. Run `follow` and `review` as tasks.

    Each request to the node also acknowledges that this process enforces the previous response.
    """

    def __init__(
        self,
        store: Store,
        shown_rules: Sequence[str] = (),
        on_issuers: Callable[[Set[str]], Awaitable[None]] | None = None,
    ) -> None:
        """Create an empty cache of the users and roles in `store`.

        `on_issuers` receives the external identity providers (issuers) for which tokens are stored. It is called when
        that set changes, and after the node was down.
        """
        self._on_issuers = on_issuers
        self._issuers: Set[str] = set()
        self._shown_rules = shown_rules
        self._store = store
        self._applied_changes: Callable[[], int] = getattr(store, "applied_user_changes", lambda: 0)
        """Returns the node's version of the user list; always 0 if a plugin's store wrapper lacks that method."""

        self._id = secrets.randbits(63)
        self.number = 0
        """The version of the cached user list."""
        self._fetching = asyncio.Lock()
        self._trust = Validity(-inf)
        self._users: dict[str, User] = {}
        self._roles: dict[str, Role] = {}
        self._credentials: dict[bytes | str, tuple[str, int]] = {}
        """Maps each token's digest, and each subject, to its user and its expiry, or 0."""
        self._used_credentials: set[bytes | str] = set()
        """The credentials that clients have presented to this process."""
        self._refused_subjects: set[str] = set()
        self._catching_up = asyncio.Lock()
        self._caught_up_at = -inf
        self.has_asked = asyncio.Event()
        """Set once the first request to the node has succeeded or failed."""

        self.guards: set[Guard] = set()
        """The watches and waits in progress."""
        self._reports: set[asyncio.Task[None]] = set()
        self._second = 0
        self._refusals: Counter[str] = Counter()
        """Number of refusals in the current second, by user."""
        self._left_out: Counter[str] = Counter()

    def caller(self, token: bytes, subject: str) -> Caller:
        """Authenticate by token, or by certificate subject if there is no token; return the user's permissions.

        Raises Unauthorized for an unknown or expired credential. Raises Unavailable if the cached user list may be
        out of date, because this node has no contact with a leader.
        """
        credential = digest_of(token) if token else subject
        name, expires_s = self._credentials.get(credential, _UNKNOWN_CREDENTIAL)
        can_expire = expires_s > 0
        if can_expire and expires_s <= time():
            # An expired token is invalid however old the cache is.
            raise refusal_of(token, time())

        self._require_fresh_cache(name)
        if name:
            self._used_credentials.add(credential)
            return self._make_caller(name, expires_s, person=person_in(token))

        if token:
            raise refusal_of(token, time())
        if subject in self._users:
            # A user has this name, but has not been allowed to log in by certificate.
            raise self._refuse_certificate(subject)
        raise Unauthorized(f"no user has the certificate's subject {subject!r}")

    def _refuse_certificate(self, name: str) -> Unauthorized:
        """Build the error for a user who may not log in by certificate alone, and log it once per user.

        The log has the remedy because etcd clients must get etcd's error text, which makes them log in.
        """
        message = (
            f"the user {name} may not log in with its certificate alone; give its password or token, or ask an "
            f"admin to run `raftkv token add {name} --subject {name} --no-token`"
        )
        if name not in self._refused_subjects:
            self._refused_subjects.add(name)
            _logger.warning("%s", message)
        return Unauthorized(message)

    def signed_in(self, identity: SignedIn) -> Caller:
        """Look up the user that an authentication plugin has identified. Raises like `caller`."""
        name = identity.name
        self._require_fresh_cache(name)
        if name not in self._users:
            raise Unauthorized(
                f"the token stands for the user {safe_repr(name)}, which does not exist; an admin adds it with "
                "`raftkv token add NAME --no-token`"
            )
        return self._make_caller(name, identity.expires_s, keep_s=SIGN_IN_KEEP_S, person=identity.person)

    def with_password(self, name: str) -> Caller | None:
        """Return the user `name` with its permissions; None unless the user exists and has a password.

        Raises Unavailable if the cached user list may be out of date.
        """
        if not (name in self._users and self._users[name].password_hash):
            return None
        self._require_fresh_cache(name)
        return self._make_caller(name)

    def _make_caller(self, name: str, expires_s: float = 0, *, keep_s: float = inf, person: str = "") -> Caller:
        return Caller(
            self._trust,
            name,
            self._users[name],
            expires_s,
            keep_s=keep_s,
            person=person,
            shown_rules=self._shown_rules,
            roles=self._roles,
        )

    def roles_visible_to(self, caller: Caller) -> VisibleRoles:
        """Return all users and roles for an admin, and for any other caller only itself and its roles."""
        names = self._users if caller.is_admin else [caller.name]
        roles = self._roles if caller.is_admin else self._users[caller.name].roles
        return VisibleRoles(
            {name: self._users[name].all_roles for name in names},
            {role: self._roles[role].permissions for role in roles},
            {name: OwnPermissions.of(self._users[name]) for name in names},
        )

    def unused_logins(self) -> dict[str, list[Token]]:
        """Return each user's password session tokens that no client has used at this process, oldest first."""
        return {
            name: [each for each in known.tokens if each.is_login and each.digest not in self._used_credentials]
            for name, known in self._users.items()
        }

    def _require_fresh_cache(self, name: str) -> None:
        if boottime() > self._trust.until and not (name in self._users and _only_monitors(self._users[name])):
            raise Unavailable(
                "this node cannot confirm that users and permissions are up to date, because it has no contact with "
                "a leader; retry later, or use another node",
                code="names_unconfirmed",
            )

    async def catch_up(self) -> None:
        """Update the cache with every change that was acknowledged before this call.

        Concurrent calls share their requests. Raises RequestError.
        """
        asked_at = boottime()
        async with self._catching_up:
            # A concurrent call that began after this one may already have done the work.
            if self._caught_up_at <= asked_at:
                began = boottime()
                # An empty read waits until the node has applied all acknowledged changes.
                await self._store.get_many([])
                self._update(await self._store.names())
                self._caught_up_at = began

    def is_behind_node(self) -> bool:
        """Return whether the node has applied a change to the users that this cache lacks."""
        return self.number < self._applied_changes()

    async def fetch_applied(self) -> None:
        """Update the cache with the changes that the node has applied.

        Unlike `catch_up`, this needs no quorum. Raises RequestError.
        """
        # The update may interrupt the caller's own guard, and only a task that waits can be interrupted cleanly.
        await asyncio.create_task(self._fetch_up_to(self._applied_changes()))

    async def _fetch_up_to(self, wanted: int) -> None:
        async with self._fetching:
            if self.number < wanted:
                self._update(await self._store.names())

    async def follow(self) -> None:
        try:
            await self._follow()
        finally:
            # Without updates, the cached permissions cannot be trusted.
            self._trust.until = -inf

    async def _follow(self) -> None:
        """Long-poll the node for changes of the user list, and report changed issuers."""
        known = -1
        reported_issuers: Set[str] | None = None
        while True:
            try:
                news = await self._store.names(known, follower=self._id)
                self._update(news)
                if self._on_issuers and self.number and reported_issuers != self._issuers:
                    reported_issuers = self._issuers
                    await self._on_issuers(reported_issuers)
            except RequestError:
                # The node is down. The validity of its last response expires by itself.
                known = -1
                reported_issuers = None
                self.has_asked.set()
                await asyncio.sleep(RETRY_INTERVAL_S)
            else:
                known = news.number
                self.has_asked.set()

    def _update(self, news: NamesNews) -> None:
        """Update the cache from the node's response.

        A node that has just started may have an older user list than this cache. Its response then neither replaces
        the cached list nor extends the list's validity.
        """
        until = self._trust.until if news.trusted_until == -inf else news.trusted_until
        if news.number > self.number:
            self.number, self._users, self._roles = decode_users(news.row)
            names = self._users.items()
            self._credentials = {
                each.digest: (name, each.expires_s)
                for name, known in names
                for each in known.tokens
                if each.password_hash is None
            }
            self._issuers = {each.issuer for _name, known in names for each in known.tokens if each.issuer}
            self._credentials.update((known.subject, (name, 0)) for name, known in names if known.subject)
            self._used_credentials.intersection_update(self._credentials)
            # Expiring the old validity makes every cached caller be looked up again.
            self._trust.until = -inf
            self._trust = Validity(until)
            self._review()
        else:
            self._trust.until = until

    async def review(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._review()

    def _review(self) -> None:
        for guard in list(self.guards):
            guard.review()

    # ---------------------------------------------------------------- the audit log

    def audit_refusal(self, error: RequestError, name: str, **facts: Any) -> None:
        """Record an authentication or permission failure in the audit log, subject to a rate limit."""
        second = int(boottime())
        if second != self._second:
            self._second = second
            self._refusals.clear()
        self._refusals[name] += 1
        if self._refusals[name] > REFUSALS_PER_S_MAX:
            self._left_out[name] += 1
            return
        facts.update(code=error.code, reason=str(error), left_out=self._left_out.pop(name, 0))
        self.report({"event": "refused", "name": name, **facts})

    def report(self, event: Mapping[str, Any]) -> None:
        """Send an event to the node's audit log. If the node is down, it goes to this process's own log."""
        task = asyncio.get_running_loop().create_task(self._report(event))
        self._reports.add(task)
        task.add_done_callback(self._reports.discard)

    async def _report(self, event: Mapping[str, Any]) -> None:
        try:
            await self._store.audit(event)
        except RequestError:
            _logger.warning("could not send an audit event to the node: %r", event, extra={"check": "audit_log"})

    async def reported(self) -> None:
        """Wait until all pending audit events are sent."""
        await asyncio.gather(*self._reports)
