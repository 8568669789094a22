"""The storage contract as a test suite: checks the promises of `raftkv_core/interfaces/storage.py` on any engine.

In the plugin's tests, with pytest and Hypothesis, next to a `conftest.py` that says
`pytest_plugins = ["raftkv_testing.plugin"]`:

    from raftkv_testing.storage import StorageContract
    from raftkv_storage_mine.plugin import MINE            # the StoragePlugin that is registered

    class TestMine(StorageContract):
        plugin = MINE
        settings = {"fast": True}                          # the table [storage.mine]; one class per relevant variant

The engine's capabilities (`durable`, `shared_readers`) under these settings select the tests. Those tests run other
processes, kill them at every step of critical operations, fill the disk, and simulate power losses.
"Writing a plugin" in the manual lists the promises that the suite does not check.
"""

from __future__ import annotations

from raftkv_testing.storage.basics import BasicsContract
from raftkv_testing.storage.durable import DurableContract
from raftkv_testing.storage.kit import StorageKit, contents, fill, needs
from raftkv_testing.storage.long_keys import LongKeysContract
from raftkv_testing.storage.model import ModelContract, storage_machine
from raftkv_testing.storage.processes import ProcessesContract
from raftkv_testing.storage.restores import RestoresContract
from raftkv_testing.storage.snapshots import SnapshotsContract
from raftkv_testing.storage.space import SpaceContract
from raftkv_testing.storage.transactions import TransactionsContract

__all__ = ["StorageContract", "StorageKit", "contents", "fill", "needs", "storage_machine"]


class StorageContract(
    # pytest runs the last base first, so the quick parts are last.
    ModelContract,
    DurableContract,
    ProcessesContract,
    SpaceContract,
    TransactionsContract,
    SnapshotsContract,
    RestoresContract,
    LongKeysContract,
    BasicsContract,
):
    """All parts of the contract. Set `plugin`, and `settings` if they are not the defaults."""
