"""Loads the backup reader through an entry point, since it ships with the server, which the client must not
import.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from raftkv_client.cli.connection_options import CliClient
from raftkv_client.health import Finding, Survey
from raftkv_client.values import Entry

__all__ = ["find_backups"]


class Backups(Protocol):
    def findings(self, survey: Survey, key_file: Path) -> Iterator[Finding]:
        """Yield a doctor finding for each member whose backups cannot be decrypted with `key_file`."""

    def read_entries(self, db: CliClient, prefix: bytes, at: str, epoch: str | None) -> Iterator[Entry]:
        """Yield the backed-up keys with a prefix, in order, as of the time `at`."""


def find_backups() -> Backups | None:
    from importlib.metadata import entry_points  # noqa: PLC0415 - it takes longer than a request

    return next((each.load() for each in entry_points(group="raftkv_client", name="backups")), None)
