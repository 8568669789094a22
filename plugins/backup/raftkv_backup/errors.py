"""The errors of this plugin. None quotes a credential, so they may go to logs and findings."""

from __future__ import annotations

from raftkv_core.errors import RaftkvError

__all__ = ["BackupError", "Damaged", "TargetError"]


class BackupError(RaftkvError):
    """The backups cannot give what was asked for."""


class TargetError(BackupError):
    """The target is away, full, or refuses a request. This says nothing about the backups in it."""


class Damaged(BackupError):
    """An object is missing, or differs from its manifest."""
