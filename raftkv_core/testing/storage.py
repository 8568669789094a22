"""The storage contract as a test suite: checks the promises of `raftkv_core/interfaces/storage.py` on any engine.

In the plugin's tests, with pytest and Hypothesis (`pip install raftkv[testing]`), next to a `conftest.py` that says
`pytest_plugins = ["raftkv_core.testing.plugin"]`:

    from raftkv_core.testing.storage import StorageContract
    from raftkv_storage_mine.plugin import MINE            # the StoragePlugin that is registered

    class TestMine(StorageContract):
        plugin = MINE
        settings = {"fast": True}                          # the table [storage.mine]; one class per relevant variant

The engine's capabilities (`durable`, `shared_readers`) under these settings select the tests. Those tests run other
processes, kill them at every step of critical operations, and fill the disk. A test suite cannot cut the power: it
sees that the engine syncs, but the author must verify that it syncs the right files.
"""

from __future__ import annotations

from raftkv_core.testing.storage_basics import BasicsContract
from raftkv_core.testing.storage_durable import DurableContract
from raftkv_core.testing.storage_kit import StorageKit, contents, fill, needs
from raftkv_core.testing.storage_model import ModelContract, storage_machine
from raftkv_core.testing.storage_processes import ProcessesContract
from raftkv_core.testing.storage_restores import RestoresContract
from raftkv_core.testing.storage_snapshots import SnapshotsContract

__all__ = ["StorageContract", "StorageKit", "contents", "fill", "needs", "storage_machine"]


class StorageContract(
    BasicsContract, SnapshotsContract, RestoresContract, ProcessesContract, DurableContract, ModelContract
):
    """All parts of the contract. Set `plugin`, and `settings` if they are not the defaults."""
