"""The errors that RaftKV raises. Each message names a remedy; each request error has an outcome.

```
RaftkvError
├── ConfigError                 the configuration is wrong (exit code 2)
│   └── PluginError             a plugin is missing, broken, conflicting or of another API version
├── DataDirectoryError          the data directory is unusable, or belongs to another node (exit code 3)
│   ├── DirectoryLocked         another node is running on it
│   ├── DirectoryFull           not enough free space to start
│   ├── IdentityMismatch        it belongs to another cluster, node, epoch or engine
│   └── LogDamaged              a synced log frame cannot be read back
├── MachineFault                the state machine cannot continue; the node stops (exit code 6)
│   └── StreamNeeded            the log alone cannot rebuild this store: it needs a snapshot with the initial data
├── StorageError                the storage engine failed
│   ├── StorageFull             no space left in the file, the map or the file system
│   ├── StorageDamaged          its files are corrupt, incomplete or another engine's (exit code 3)
│   └── StreamInvalid           a snapshot is corrupt, truncated or of an unknown format
└── RequestError                one request failed; `outcome` says whether it was applied
    ├── InvalidRequest          refused before anything was proposed
    ├── NotApplied              certainly not applied: safe to retry
    │   ├── Overloaded          a queue or a limit is full: retry later
        │   ├── NoSpace             a member is low on disk space: free some, then retry
        │   └── Unavailable         no leader, no quorum, or the node process is down
    ├── OutcomeUnknown          may have been applied, or may still be: retry with the same idempotency key
        ├── Refused                 the state machine rejected the command (see `Outcome.status`)
        └── Compacted               the requested revision has been compacted
```
"""

from __future__ import annotations

import os
from typing import Literal

__all__ = [
    "Compacted",
    "ConfigError",
    "DataDirectoryError",
    "DirectoryFull",
    "DirectoryLocked",
    "IdentityMismatch",
    "InvalidRequest",
    "LogDamaged",
    "MachineFault",
    "NoSpace",
    "NotApplied",
    "OutcomeUnknown",
    "Overloaded",
    "PluginError",
    "RaftkvError",
    "Refused",
    "RequestError",
    "RequestOutcome",
    "StorageDamaged",
    "StorageError",
    "StorageFull",
    "StreamInvalid",
    "StreamNeeded",
    "Unavailable",
]

RequestOutcome = Literal["not_applied", "unknown"]


def debugging() -> bool:
    """Return whether errors are printed with a traceback (`RAFTKV_DEBUG`, which child processes inherit). Core
    only."""
    return os.environ.get("RAFTKV_DEBUG", "") not in {"", "0", "false"}


class RaftkvError(Exception):
    """Base class of all RaftKV errors. The message is one human-readable line that says how to fix the problem."""

    exit_code = 1


class ConfigError(RaftkvError):
    """The configuration is invalid; the message names the file, the key and the expected value."""

    exit_code = 2


class PluginError(ConfigError):
    """A plugin that the configuration selects is unusable."""


class DataDirectoryError(RaftkvError):
    """The data directory is unusable, or belongs to another node."""

    exit_code = 3


class DirectoryLocked(DataDirectoryError):
    """Another running node holds the lock on the data directory."""


class DirectoryFull(DataDirectoryError):
    """The directory's file system has too little free space for the node to start."""


class IdentityMismatch(DataDirectoryError):
    """The data directory belongs to another cluster, node, epoch (Raft log) or engine."""


class LogDamaged(DataDirectoryError):
    """A synced record of the write-ahead log is corrupt; the message names the file and offset."""


class MachineFault(RaftkvError):
    """Fatal state machine error: a log entry cannot be applied, or the state is inconsistent.

    The entry may be corrupt, from another Raft log (epoch), out of order, or in an unknown format. Nothing of it was
    applied; the node stops.
    """

    exit_code = 6


class StreamNeeded(MachineFault):
    """An empty store cannot be rebuilt from the log, because the cluster was bootstrapped from restored data.

    The consensus engine must send such a member a snapshot first (see `interfaces.consensus.Machine.apply`).
    """


class StorageError(RaftkvError):
    """The storage engine failed; the message names the engine and the operation."""


class StorageFull(StorageError):
    """The storage engine's file or map, or the file system, is full."""


class StorageDamaged(StorageError):
    """The storage files are unreadable, incomplete or written by another engine. Opening them again fails the same
    way."""

    exit_code = 3


class StreamInvalid(StorageError):
    """A snapshot is corrupt, truncated, or in a format that this release does not know."""


class RequestError(RaftkvError):
    """Base class of errors that fail a single client request.

    code: a stable, machine-readable name (`key_too_long`, `no_leader`, …).
    outcome: `not_applied` or `unknown`.
    retryable: whether the same request may succeed later, unchanged.
    """

    code = "error"
    outcome: RequestOutcome = "not_applied"
    retryable = False

    def __init__(self, message: str, *, code: str | None = None, retryable: bool | None = None) -> None:
        super().__init__(message)
        if code is not None:
            self.code = code
        if retryable is not None:
            self.retryable = retryable


class InvalidRequest(RequestError):
    """The request is invalid; nothing was proposed."""

    code = "invalid_request"


class NotApplied(RequestError):
    """The command was certainly not applied; it is safe to send it again."""

    code = "not_applied"
    retryable = True


class Overloaded(NotApplied):
    """A bounded queue, or the table of remembered idempotency keys, is full."""

    code = "overloaded"


class NoSpace(NotApplied):
    """A member is low on disk space, so the cluster accepts no command that would grow the store."""

    code = "no_space"


class Unavailable(NotApplied):
    """There is no leader or quorum, or the node process is down or starting."""

    code = "unavailable"


def node_stopping() -> Unavailable:
    """Return the error for requests that arrive while the node stops."""
    return Unavailable("the node is stopping; retry later, or use another node")


def damaged_store() -> Unavailable:
    """Return the error for requests that hit corrupt data in this node's store."""
    return Unavailable("this node's store is damaged; use another node, and run `raftkv doctor`", code="faulty")


UNKNOWN_REMEDY = "the change may have been made, or may still be; retry with the same idempotency key, if it had one"
"""Advice appended to OutcomeUnknown messages.

It suggests no read, because the write may be applied after the read.
"""


class OutcomeUnknown(RequestError):
    """The command may or may not have been applied, now or later."""

    code = "outcome_unknown"
    outcome: RequestOutcome = "unknown"
    retryable = True


class Refused(RequestError):
    """The state machine rejected the command and changed nothing. `code` is the status in lower case."""

    code = "refused"


class Compacted(RequestError):
    """The requested revision is older than the compacted revision."""

    code = "compacted"
    compacted = 0
    """The compacted revision, which is the oldest that can be read; 0 if the store did not report it."""
