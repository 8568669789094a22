"""Extensions add behaviour to a node: services, sign-ins and write checks. None of them runs in the node's process,
except inside a transport that does."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

from raftkv_core.interfaces.transport import Store

__all__ = ["Service", "SignIn", "SignedIn", "WriteCheck"]


class Service(Protocol):
    """`async def run(store, settings)`: a job that runs in a process of its own, with an admin's rights.

    It starts once the node is ready. It is cancelled when the node stops, and with `leader_only` when the node stops
    leading; two nodes may both run it for a moment then. It has five seconds to end, so it must not block its loop.
    If it raises or returns, it runs again in a new process, after a delay that doubles up to ten seconds.
    It publishes with `store.tell_figures` and `store.tell_findings`, under its own name.
    """

    async def __call__(self, store: Store, settings: Any, /) -> None: ...


class SignedIn(NamedTuple):
    """The user that a credential proves, until `expires_s` (seconds since 1970). The user's rules give the rights."""

    name: str
    expires_s: float


class SignIn(ABC):
    """Turns a credential that is none of RaftKV's tokens into a user. Each worker has one, on its event loop."""

    @abstractmethod
    def __init__(self, settings: Any) -> None:
        """`settings` is an instance of the descriptor's schema. May read local files, and raise ConfigError."""

    async def run(self) -> None:  # noqa: B027 - optional
        """Do background work, such as fetching keys, until cancelled. It is called again after an exception."""

    @abstractmethod
    def identify(self, credential: bytes) -> SignedIn | None:
        """Return the user; None for a credential of another kind, which the next sign-in gets. Never block.

        Anybody can send any 16 KiB. A worker asks again after ten seconds. Raises InvalidRequest to refuse with a
        reason for the client, and Unavailable if `run` must fetch something first. Any other exception refuses too.
        """


class WriteCheck(ABC):
    """Sees puts before they are proposed, and may refuse them. Each worker has one, on its event loop.

    It sees both branches of a transaction, and no delete or claim of a lock, unless a client of etcd gave the claim a
    value. `add` and etcd's `ignore_value` are refused on its keys.
    """

    prefixes: tuple[bytes, ...] = (b"",)
    """It sees the keys that begin with one of these. Only `__init__` and `use_rules` may change them."""
    rules_prefix: bytes = b""
    """If set, the keys under it hold the check's rules; it ends with a slash. Only admins can change them, while
    every member runs the check. `check` sees the put of a rule too, which returns once all workers use it."""

    def __init__(self, store: Store, settings: Any) -> None:
        """`settings` is an instance of the descriptor's schema. `store` has an admin's rights."""
        self.store, self.settings = store, settings

    @abstractmethod
    async def check(self, caller: str, key: bytes, value: bytes, /) -> str:
        """Return why the put is refused, or "". `caller` is the user's name; "" for an admin without one. Calls
        overlap, and must not block. An exception refuses too, as does the end of the request's time."""

    def use_rules(self, rules: Mapping[bytes, bytes]) -> None:  # noqa: B027 - optional
        """Take all rules, by their keys after `rules_prefix`: before the first `check`, and after each change."""

    async def close(self) -> None:  # noqa: B027 - optional
        """End the check's own tasks and processes. The worker is stopping."""
