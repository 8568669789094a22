"""The errors of this plugin. None quotes a credential, so they may go to logs and findings."""

from __future__ import annotations

from raftkv_core.errors import RaftkvError

__all__ = ["BackupError", "Damaged", "TargetError"]


class BackupError(RaftkvError):
    """A backup operation failed, or no backup matches the request."""


class TargetError(BackupError):
    """The target is unreachable, full, or rejects a request. Its backups may still be intact."""


class Damaged(BackupError):
    """An object is missing, or differs from its manifest."""
