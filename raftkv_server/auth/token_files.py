"""Token files, which may change while a transport runs."""

from __future__ import annotations

import hmac
import logging
from functools import partial
from pathlib import Path
from time import monotonic
from typing import ClassVar, Final

from raftkv_core._util.text_files import read_tokens
from raftkv_core.errors import ConfigError

__all__ = ["TokenFile"]

_logger = logging.getLogger("raftkv.transport")


class TokenFile:
    """A file of accepted tokens, one per line; blank lines and lines that begin with # are ignored.

    Changes are picked up within a second.
    """

    CHECK_INTERVAL_S: Final = 1.0

    checked: ClassVar[set[Path]] = set()
    """Files that were valid when the transport started. A later worker starts even if they have become invalid."""

    def __init__(self, path: Path, *, may_be_empty: bool = False, is_required: bool = True) -> None:
        """Load the tokens. Raises ConfigError if a required file is unusable, or has no token and must have one."""
        self._path = path
        self._read = partial(read_tokens, path, may_be_empty=may_be_empty)
        self._checked_at = monotonic()
        self._seen = self._stamp()
        try:
            self._tokens = self._read()
        except ConfigError:
            if is_required and path not in self.checked:
                raise
            self._tokens = []
            self._seen = None

    def allows(self, token: bytes) -> bool:
        now = monotonic()
        if now - self._checked_at >= self.CHECK_INTERVAL_S:
            self._checked_at = now
            self._reload()
        # compare with every token, so that the time does not reveal which one matched
        return sum(hmac.compare_digest(token, known) for known in self._tokens) > 0

    def unchanged_s(self) -> float:
        """Return the seconds until the file is next checked, during which the results of `allows` may be cached."""
        return self._checked_at + self.CHECK_INTERVAL_S - monotonic()

    def _reload(self) -> None:
        """Read the file again if it has changed. If it is unusable, accept no token until it is restored."""
        stamp = self._stamp()
        if stamp is not None and stamp == self._seen:
            return

        try:
            self._tokens = self._read()
            self._seen = stamp
            _logger.info("token file %s was reloaded: %d tokens", self._path, len(self._tokens))
        except ConfigError as error:
            if self._tokens:
                _logger.error("token file: %s; rejecting all tokens until it is restored", error)
            self._tokens = []
            self._seen = None

    def _stamp(self) -> tuple[int, int, int] | None:
        """Return a value that changes with the file's content; None if there is no file."""
        try:
            stat = self._path.stat()
        except OSError:
            return None
        return stat.st_mtime_ns, stat.st_size, stat.st_ino
