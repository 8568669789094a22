"""Builds a backup file offline, by applying commands to a temporary store."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Final

from raftkv_core import commands
from raftkv_core._util.files import saving
from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.commands.decode import decode_command
from raftkv_core.commands.entries import ProposalId, encode_entry
from raftkv_core.registry import Registry
from raftkv_core.values import Entry, EntryKind, raise_for_status
from raftkv_server._util.scratch_folders import scratch_folder
from raftkv_server.backups.verify import STORAGE
from raftkv_server.fsm.size_limits import required_sizes
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource
from raftkv_server.fsm.state import StateMachine

__all__ = ["build_backup"]

_PENDING_BYTES_MAX: Final = 16 << 20


def build_backup(filling: Iterable[bytes], to: Path) -> None:
    """Apply the commands in `filling` to a new temporary store, and atomically write its backup to `to`.

    The call blocks. Memory use is constant; the directory of `to` needs space for that store too. Raises Refused for
    a command that fails, StorageError or OSError.
    """
    registry = Registry.discover()
    history_id = os.urandom(16)
    plugin = registry.storage(STORAGE)
    with (
        scratch_folder(to.parent) as folder,
        closing(registry.load(plugin)(Path(folder), registry.settings(plugin, {}))) as storage,
    ):
        with closing(StateMachine(storage)) as machine:
            first = commands.genesis(os.urandom(16), history_id, DEFAULTS), commands.format_10()
            for index, command in enumerate(chain(first, _with_limits(filling, machine)), 1):
                entry = encode_entry(history_id, ProposalId("backup", 0, index), [command])
                (applied,) = machine.apply(index - 1, [Entry(index, 1, EntryKind.COMMAND, entry)])
                raise_for_status(*applied.outcomes)
                if machine.pending_bytes >= _PENDING_BYTES_MAX:
                    _commit(machine)
            _commit(machine)

        with storage.read() as txn, saving(to) as file:
            file.writelines(SnapshotSource(txn).chunks())


def _with_limits(filling: Iterable[bytes], machine: StateMachine) -> Iterator[bytes]:
    for command in filling:
        lacking = required_sizes(decode_command(command)) & ~machine.state.sizes
        if lacking:
            yield commands.raise_limits(lacking)
        yield command


def _commit(machine: StateMachine) -> None:
    layer = machine.begin_commit()
    if layer is not None:
        machine.write_commit(layer, sync=False)
        machine.end_commit(layer, synced=False)
