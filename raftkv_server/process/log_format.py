"""Log lines of the supervisor, which must start fast.

They look like those of `raftkv_server.process.structured_logging`, which all other processes use. Importing structlog
for a few lines would double the supervisor's start time.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from datetime import datetime, timezone
from typing import IO, Any, Final

import msgspec

from raftkv_core.config import LoggingSettings

__all__ = ["LineLogger", "quoted", "timestamp"]

_LEVELS: Final = ("debug", "info", "warning", "error")


class LineLogger:
    """Writes one line per event, in the configured format, by default to standard error."""

    def __init__(self, settings: LoggingSettings, to: IO[str] | None = None, **bound: object) -> None:
        """Create a logger that writes to `to`, and adds the fields in `bound` to every line."""
        self._json = settings.format == "json"
        self._lowest = _LEVELS.index(settings.level)
        self._to = to
        self._bound = bound

    def __call__(self, level: str, event: str, **fields: object) -> None:
        if _LEVELS.index(level) < self._lowest:
            return
        now = timestamp()
        fields = {**self._bound, **fields}
        if self._json:
            row: dict[str, Any] = {"timestamp": now, "level": level, "event": event, **fields}
            line = msgspec.json.encode(row, enc_hook=str).decode()
        else:
            parts = [f"{name}={quoted(value)}" for name, value in fields.items()]
            line = " ".join([now, f"[{level:<7}]", event, *parts])

        # A full disk or a closed terminal must not stop the node.
        with suppress(OSError):
            print(f"{line}\n", end="", file=self._to or sys.stderr, flush=True)


def timestamp() -> str:
    """Return the time in UTC, as logs show it."""
    return datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def quoted(value: object) -> str:
    """Quote a value if it would be ambiguous without quotes."""
    text = str(value)
    return text if text and text.isprintable() and not set(text) & set(" \"'=") else repr(text)
