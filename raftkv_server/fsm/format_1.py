"""Converts commands of the first release, which a log may still contain, to today's form with the same effect.

Entries of that release have format 1. Other differences in its data are handled where it is read: the state row and
the settings in `meta`, and a data directory's identity in `process/datadir.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftkv_core.commands.cluster_settings import SETTINGS_ADDED
from raftkv_core.commands.operations import Op
from raftkv_server.fsm.storage.meta import State

__all__ = ["upgrade"]


def upgrade(command: list[Any], state: State, settings: Mapping[str, int]) -> None:
    """Convert a decoded command before it is applied. A command that was malformed in the first release stays
    malformed."""
    if command[0] == Op.TICK and len(command) == 3:
        state.tick_max_ms = settings["tick_ms"]  # a tick of that release advanced the clock by this
        command.append(settings["tick_ms"])
    elif command[0] == Op.GENESIS and len(command) == 8 and type(command[5]) is dict and type(command[7]) is int:
        command[5] = {**SETTINGS_ADDED, **command[5]}
        command[7] = [*state.base._replace(kv_digest=command[7])]  # that release named only this digest
