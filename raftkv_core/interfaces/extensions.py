"""Extensions add behaviour to a node: services, sign-ins and write checks. None of them runs in the node's process,
except inside a transport that does."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Mapping
from typing import Any, NamedTuple, Protocol

from raftkv_core.interfaces.transport import Store

__all__ = ["Service", "SignIn", "SignedIn", "WriteCheck"]


class Service(Protocol):
    """`async def run(store, settings)`: a job that runs in a process of its own, with an admin's rights.

    It starts once the node is ready. It is cancelled when the node stops, and with `leader_only` when the node stops
    leading; two nodes may both run it for a moment then. It has five seconds to end, so it must not block its loop.
    If it raises or returns, it runs again in a new process, after a delay that doubles up to ten seconds.
    It publishes with `store.tell_figures` and `store.tell_findings`, under its own name.
    `raftkv_core.follow` gives it the changes of a prefix.
    """

    async def __call__(self, store: Store, settings: Any, /) -> None: ...


class _NameAndEnd(NamedTuple):
    name: str
    expires_s: float


class SignedIn(_NameAndEnd):
    """The user that a credential proves, until `expires_s` (seconds since 1970). The user's rules give the rights."""

    person: str = ""
    """Who is behind a name that several share, for the audit log."""
    exchange_s: float = 0
    """If set, the credential can be exchanged for a token that lasts this much longer. Return the user of an expired
    credential too, as etcd's clients log in with it again; RaftKV refuses it for everything else."""
    issuer: str = ""
    """One of `SignIn.trusted_issuers`, which an exchanged token records. Otherwise it records the sign-in's name."""

    def __new__(
        cls, name: str, expires_s: float, *, person: str = "", exchange_s: float = 0, issuer: str = ""
    ) -> SignedIn:
        """As a tuple it has only the first two, which plugins unpack and compare."""
        made = super().__new__(cls, name, expires_s)
        made.person, made.exchange_s, made.issuer = person, exchange_s, issuer
        return made


class SignIn(ABC):
    """Turns a credential that is none of RaftKV's tokens into a user. Each worker has one, on its event loop."""

    trusted_issuers: tuple[str, ...] = ()
    """Set by `__init__`. `raftkv doctor` reports exchanged tokens of an issuer that no sign-in trusts."""

    @abstractmethod
    def __init__(self, settings: Any) -> None:
        """`settings` is an instance of the descriptor's schema. May read local files, and raise ConfigError."""

    async def run(self) -> None:  # noqa: B027 - optional
        """Do background work, such as fetching keys, until cancelled. It is called again after an exception."""

    @abstractmethod
    def identify(self, credential: bytes) -> SignedIn | Awaitable[SignedIn | None] | None:
        """Return the user; None for a credential of another kind, which the next sign-in gets. Never block.

        Anybody can send any 16 KiB. A worker asks again after ten seconds. Raises InvalidRequest to refuse with a
        reason for the client, and Unavailable if `run` must fetch something first. Any other exception refuses too.

        To ask a server, write it as `async def`. The first request with a credential then waits for it, up to five
        seconds, and later ones use its answer for up to 40. After any other exception, the client is told to retry.
        """


class WriteCheck(ABC):
    """Sees writes before they are proposed, and may refuse them. Each worker has one, on its event loop.

    It sees both branches of a transaction, and no claim of a lock or its release, unless a client of etcd gave the
    claim a value, or it would replace a key that has another lease or none. That key is read before the claim is
    proposed, so one that is created in between is not protected. `add` and etcd's `ignore_value` are refused on the
    check's keys.
    """

    prefixes: tuple[bytes, ...] = (b"",)
    """It sees the keys that begin with one of these. Only `__init__` and `use_rules` may change them."""
    rules_prefix: bytes = b""
    """If set, the keys under it hold the check's rules; it ends with a slash. Only admins can change them, while
    every member runs the check. `check` sees the put of a rule too. A change returns once all workers use it."""
    shows_rules: bool = False
    """Set it if each rule is named after the prefix that it governs. Whoever may read that may then read the rule."""

    def __init__(self, store: Store, settings: Any) -> None:
        """`settings` is an instance of the descriptor's schema. `store` has an admin's rights. Its node may
        still be starting, so a task that begins here must retry after Unavailable."""
        self.store, self.settings = store, settings

    @abstractmethod
    async def check(self, caller: str, key: bytes, value: bytes, /) -> str:
        """Return why the put is refused, or "". `caller` is the user's name; "" for an admin without one. Calls
        overlap, and must not block. An exception refuses too. After a late answer, the client may retry."""

    async def check_delete(self, caller: str, start: bytes, end: bytes | None, /) -> str:  # noqa: ARG002 - optional
        """Like `check`, for a delete of the keys with start <= key < end; None means no upper bound. The range meets
        one of `prefixes`, and may be wider. It never sees the end of a lease, which removes the lease's keys."""
        return ""

    def use_rules(self, rules: Mapping[bytes, bytes]) -> None:  # noqa: B027 - optional
        """Take all rules, by their keys after `rules_prefix`: before the first `check`, and after each change. If it
        raises, writes under `prefixes` are refused until an admin has corrected the rules."""

    async def close(self) -> None:  # noqa: B027 - optional
        """End the check's own tasks and processes. The worker is stopping."""
