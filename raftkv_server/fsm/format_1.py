"""Converts commands of the first release, which a log may still contain, to today's form with the same effect.

Entries of that release have format 1. Other differences in its data are handled where it is read: the state row and
the settings in `meta`, and a data directory's identity in `process/datadir/`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftkv_core.commands.cluster_settings import SETTINGS_ADDED
from raftkv_core.commands.opcodes import Op
from raftkv_server.fsm.storage.meta import State

__all__ = ["upgrade"]


def upgrade(command: Sequence[Any], state: State, settings: Mapping[str, int]) -> Sequence[Any]:
    """Convert an unpacked command of the first release to the current layout.

    A command that was malformed in the first release stays malformed.
    """
    match command:
        case (int(Op.TICK), _key, _term):
            # In the first release, each tick advanced the clock by this interval.
            state.tick_max_ms = settings["tick_ms"]
            return *command, settings["tick_ms"]
        case (int(Op.GENESIS), key, cluster_id, history_id, version, dict(values), revision, digest) if (
            type(digest) is int
        ):
            # The first release recorded only the digest of the keys.
            base = state.base._replace(kv_digest=digest)
            return int(Op.GENESIS), key, cluster_id, history_id, version, {**SETTINGS_ADDED, **values}, revision, base
    return command
