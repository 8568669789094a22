"""The errors of this plugin. None quotes a credential, so they may go to logs and findings."""

from __future__ import annotations

from raftkv_core.errors import RaftkvError

__all__ = ["Archived", "BackupError", "Damaged", "TargetError"]


class BackupError(RaftkvError):
    """A backup operation failed, or no backup matches the request."""


class TargetError(BackupError):
    """The target is unreachable, full, or rejects a request. Its backups may still be intact."""


class Archived(TargetError):
    """An object is in an archive storage class. It is intact, but cannot be read until it is retrieved."""


class Damaged(BackupError):
    """An object is missing, or differs from its manifest."""
