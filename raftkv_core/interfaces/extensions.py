"""Interfaces of extensions: background services, authentication methods (sign-ins) and write checks.

None of them runs in the node's process, except inside a transport that does.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Mapping
from typing import Any, NamedTuple, Protocol

from raftkv_core.interfaces.transport import Store

__all__ = ["Service", "SignIn", "SignedIn", "WriteCheck"]


class Service(Protocol):
    """A background job, `async def run(store, settings)`, that runs in its own process with admin permissions.

    It starts once the node is ready. It is cancelled when the node stops, and with `leader_only` when the node stops
    leading; two nodes may both run it for a moment then. It has five seconds to exit, so it must not block its loop.
    If it raises or returns, it runs again in a new process, after a delay that doubles up to ten seconds. It
    publishes metrics and problems with `store.tell_figures` and `store.tell_findings`, under its own name.
    `raftkv_core.follow` gives it the changes of a prefix.
    """

    async def __call__(self, store: Store, settings: Any, /) -> None: ...


class _UserAndExpiry(NamedTuple):
    name: str
    expires_s: float


class SignedIn(_UserAndExpiry):
    """A successful authentication: the user's name, valid until `expires_s` (Unix time).

    The user's stored permissions apply.
    """

    person: str = ""
    """The individual behind a shared user account, for the audit log."""
    exchange_s: float = 0
    """If set, the credential can be exchanged for a token that lasts this much longer. Return the user of an expired
    credential too, as etcd's clients log in with it again; RaftKV refuses it for everything else."""
    issuer: str = ""
    """One of `SignIn.trusted_issuers`, which an exchanged token records. Otherwise it records the plugin's name."""

    def __new__(
        cls, name: str, expires_s: float, *, person: str = "", exchange_s: float = 0, issuer: str = ""
    ) -> SignedIn:
        """Keep only `name` and `expires_s` as tuple items, because plugins unpack and compare the pair."""
        made = super().__new__(cls, name, expires_s)
        made.person = person
        made.exchange_s = exchange_s
        made.issuer = issuer
        return made


class SignIn(ABC):
    """Base class of authentication plugins, which map an external credential such as a JWT to a user.

    Each worker has one instance, on its event loop.
    """

    trusted_issuers: tuple[str, ...] = ()
    """The credential issuers that this plugin trusts, set by `__init__`.

    `raftkv doctor` reports exchanged tokens of an issuer that no authentication plugin trusts.
    """

    @abstractmethod
    def __init__(self, settings: Any) -> None:
        """Create the plugin from its configuration. May read local files, and raise ConfigError.

        `settings` is an instance of the settings class with which the plugin was registered.
        """

    async def run(self) -> None:  # noqa: B027 - optional
        """Do background work, such as fetching keys, until cancelled. It is called again after an exception."""

    @abstractmethod
    def identify(self, credential: bytes) -> SignedIn | Awaitable[SignedIn | None] | None:
        """Authenticate a credential, or return None to pass an unrecognized kind to the next plugin.

        Must not block.

        The credential is untrusted input of up to 16 KiB. A worker caches the result for ten seconds. Raises
        InvalidRequest to refuse with a reason for the client, and Unavailable if `run` must fetch something first.
        Any other exception refuses too.

        To query a server, define this method as `async def`. The first request with a credential then waits for it,
        up to five seconds, and later ones use its result for up to 40 seconds. After any other exception, the client
        is told to retry. That also happens while the worker is already verifying 64 new credentials.
        """


class WriteCheck(ABC):
    """Base class of plugins that validate writes before they are proposed, and may reject them.

    Each worker has one instance, on its event loop. The check sees both branches of a transaction. It does not see
    lock acquisitions or releases, unless an etcd client gave the lock key a value, or the lock key would replace a
    key that has another lease or none. That key is read before the proposal, so a key created in between is not
    protected. `add` and etcd's `ignore_value` are rejected on the checked keys.
    """

    prefixes: tuple[bytes, ...] = (b"",)
    """The key prefixes that the check covers. Only `__init__` and `use_rules` may change them."""
    rules_prefix: bytes = b""
    """Optional prefix, ending with a slash, of the keys that store the check's rules.

    Only admins can change them, while every member runs the check. `check` sees the put of a rule too. A change
    returns once all workers use it.
    """
    shows_rules: bool = False
    """Whether each rule is named after the prefix it governs.

    A user who may read that prefix may then read the rule.
    """

    def __init__(self, store: Store, settings: Any) -> None:
        """Create the check. `settings` is an instance of the settings class with which the plugin was registered.

        `store` has admin permissions. Its node may still be starting, so a task that begins here must retry after
        Unavailable.
        """
        self.store = store
        self.settings = settings

    @abstractmethod
    async def check(self, caller: str, key: bytes, value: bytes, /) -> str:
        """Validate a put: return the reason for rejecting it, or "" to accept it.

        `caller` is the user name; "" for an anonymous admin. Calls run concurrently, and must not block. An exception
        also rejects the put. If the check times out, the client may retry.
        """

    async def check_delete(self, caller: str, start: bytes, end: bytes | None, /) -> str:  # noqa: ARG002 - optional
        """Validate a delete of the keys with start <= key < end: return the reason for rejecting it, or "".

        An `end` of None means no upper bound. Otherwise this works like `check`.

        The range overlaps one of `prefixes`, and may be wider. Deletions caused by an expired or revoked lease are
        not checked.
        """
        return ""

    def use_rules(self, rules: Mapping[bytes, bytes]) -> None:  # noqa: B027 - optional
        """Load the check's validation rules, keyed by their names under `rules_prefix`.

        Called before the first `check`, and after each change. If it raises, writes under `prefixes` are rejected
        until an admin has corrected the rules. Other keys, and locks, keep working.
        """

    async def close(self) -> None:  # noqa: B027 - optional
        """Stop the check's background tasks and processes when the worker shuts down."""
