"""Persists the time at which backups fell behind, for restarts while the target is unreachable."""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress
from pathlib import Path

from raftkv_core.errors import ConfigError
from raftkv_server.frontend.worker import resolved_config

__all__ = ["OutageMarker"]


class OutageMarker:
    """The start of a backup outage, stored as the mtime of an empty file that exists only while it lasts."""

    def __init__(self) -> None:
        self._marker_file: Path | None = None
        self.since_s: float | None = None
        # A store of the test kit has no configuration.
        with suppress(ConfigError, FileNotFoundError):
            self._marker_file = Path(resolved_config().node.data_dir, "backups-behind")
            self.since_s = self._marker_file.stat().st_mtime

    def update(self, age_s: float | None) -> None:
        """Record that backups have been behind for `age_s`, unless that is already recorded. None clears the record.

        The outage's start survives a restart as the modification time of a marker file.
        """
        is_outage = age_s is not None
        was_outage = self.since_s is not None
        if is_outage == was_outage:
            return
        self.since_s = None if age_s is None else time.time() - age_s
        if self._marker_file is None:
            # Without a file, the outage is remembered only until this process exits.
            return

        try:
            if self.since_s:
                self._marker_file.touch(0o600)
                os.utime(self._marker_file, (self.since_s, self.since_s))
            else:
                self._marker_file.unlink(missing_ok=True)
        except OSError as error:
            logging.getLogger("raftkv.backup").warning("cannot record the backup lag: %s", error)
