"""Reloads files that are replaced while a node runs, such as a certificate and its key."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

from raftkv_core.errors import ConfigError

__all__ = ["Reloading"]

T = TypeVar("T")


class Reloading(Generic[T]):
    """Caches the result of `load`, and reloads it whenever the content of one of the files changes."""

    def __init__(self, files: Iterable[str], load: Callable[[], T]) -> None:
        """Call `load` for the first time, and remember the contents of `files` to detect changes.

        `load` raises ConfigError for unusable files, and so does this constructor. Empty file names are ignored.
        """
        self._files = [Path(file) for file in files if file]
        self._load = load
        self._contents = self._read()
        self._loaded = load()

    def current(self) -> T:
        """Return the loaded value, reloading it if the files have changed.

        While the files are unusable, for example half replaced, return the last usable value. Every call reads the
        files, which takes far less time than a TLS handshake.
        """
        contents = self._read()
        if contents != self._contents:
            # These contents were read before the load, so a change during the load is noticed next time.
            self._contents = contents
            # The node's `TlsMonitor` reports unusable files, once for all processes.
            with suppress(ConfigError):
                self._loaded = self._load()
        return self._loaded

    def _read(self) -> list[bytes | None]:
        return [_content(file) for file in self._files]


def _content(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except OSError:
        # Loading the file fails too, with an error that names the file and the cause.
        return None
