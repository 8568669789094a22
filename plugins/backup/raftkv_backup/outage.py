"""Remembers across a restart since when backups are behind, because a target that is away cannot tell."""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress
from pathlib import Path

from raftkv_core.errors import ConfigError
from raftkv_server.frontend.worker import resolved_config

__all__ = ["Outage"]


class Outage:
    """The time is that of an empty file in the node's data directory, which exists only during an outage."""

    def __init__(self) -> None:
        self._file: Path | None = None
        self.since_s: float | None = None
        with suppress(ConfigError, FileNotFoundError):  # a store of the test kit has no configuration
            self._file = Path(resolved_config().node.data_dir, "backups-behind")
            self.since_s = self._file.stat().st_mtime

    def note(self, age_s: float | None) -> None:
        """Begin an outage with that age, unless one has begun; None ends it."""
        if (age_s is None) == (self.since_s is None):
            return
        self.since_s = None if age_s is None else time.time() - age_s
        try:
            if self._file and self.since_s:
                self._file.touch(0o600)
                os.utime(self._file, (self.since_s, self.since_s))
            elif self._file:
                self._file.unlink(missing_ok=True)
        except OSError as error:
            logging.getLogger("raftkv.backup").warning("the age of unsaved changes cannot be recorded: %s", error)
