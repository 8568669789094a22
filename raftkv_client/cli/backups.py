"""Finds the reader of backups. It comes with the server's distribution, which the client must not import."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from raftkv_client.cli.asking import CliClient
from raftkv_client.health import Finding, Survey
from raftkv_client.values import Entry

__all__ = ["find_backups"]


class Backups(Protocol):
    def findings(self, survey: Survey, key_file: Path) -> Iterator[Finding]:
        """Report the members whose backups the key cannot read."""

    def read_entries(self, db: CliClient, prefix: bytes, at: str, epoch: str | None) -> Iterator[Entry]:
        """Yield the keys with a prefix in order, as the backups have them for a time."""


def find_backups() -> Backups | None:
    from importlib.metadata import entry_points  # noqa: PLC0415 - it takes longer than a request

    return next((each.load() for each in entry_points(group="raftkv_client", name="backups")), None)
