"""Registers the service `backup` and its command. This module must import without the optional dependencies."""

from __future__ import annotations

from typing import Final

from raftkv_backup.settings import BackupSettings
from raftkv_backup.target_address import check_address, read_credentials
from raftkv_core.hookspecs import CommandPlugin, Register, ServicePlugin, hookimpl

__all__ = ["BACKUP", "REQUEST_KEY", "raftkv_register_commands", "raftkv_register_service"]

REQUEST_KEY: Final = "raftkv/backups/now"
"""Deleting this key asks the leader for a full backup."""


def _check(settings: BackupSettings) -> None:
    """Validate keys and credentials without contacting the target: a node must start while it is down."""
    from raftkv_backup.encryption import parse_recipients  # noqa: PLC0415 - needs the extra

    parse_recipients(settings.recipients)
    read_credentials(check_address(settings.target), settings.credentials)


BACKUP: Final = ServicePlugin(
    "backup",
    "raftkv_backup.service:run",
    BackupSettings,
    summary="encrypted full backups, and the changes between them, in a directory or bucket",
    requires={"obstore": "obstore>=0.11.1", "pyrage": "pyrage>=1.4", "zstandard": "zstandard>=0.25"},
    check=_check,
)


@hookimpl
def raftkv_register_service(register: Register) -> None:
    register(BACKUP)


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    summary = "List, verify and fetch the automatic backups."
    register(CommandPlugin("backups", "raftkv_backup.command:app", summary, group="Backup and repair"))
