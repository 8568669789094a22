"""Persists the time at which backups fell behind, for restarts while the target is unreachable."""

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
    """The start of a backup outage, stored as the mtime of an empty file that exists only while it lasts."""

    def __init__(self) -> None:
        self._file: Path | None = None
        self.since_s: float | None = None
        with suppress(ConfigError, FileNotFoundError):  # a store of the test kit has no configuration
            self._file = Path(resolved_config().node.data_dir, "backups-behind")
            self.since_s = self._file.stat().st_mtime

    def note(self, age_s: float | None) -> None:
        """Record an outage that began `age_s` ago, unless one is already recorded. None clears it."""
        is_outage = age_s is not None
        was_outage = self.since_s is not None
        if is_outage == was_outage:
            return
        self.since_s = None if age_s is None else time.time() - age_s
        try:
            if self._file and self.since_s:
                self._file.touch(0o600)
                os.utime(self._file, (self.since_s, self.since_s))
            elif self._file:
                self._file.unlink(missing_ok=True)
        except OSError as error:
            logging.getLogger("raftkv.backup").warning("cannot record the backup lag: %s", error)
