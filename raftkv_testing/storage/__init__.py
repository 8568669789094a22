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

A failing test's name tells you what it did to your engine:

- `test_it_agrees_with_a_dictionary`: makes random calls on your engine and on a dictionary, and prints the shortest
  program on which they differ.
- `test_a_killed_writer_…`, `test_a_crash_in_…`: kills your engine during commits and at every change on disk, and
  reopens the store.
- `test_what_is_called_durable_…`: checks that your engine really syncs the disk in `sync`, and in each commit that it
  reports as durable.
- `test_power_loss_…`, `test_sync_covers_…`: simulates a power loss by dropping all data that was not synced.
- `test_what_finds_no_room_…`: makes the kernel refuse writes, as on a full disk.
- `test_a_reader_…`: reads from other processes while your engine writes.

The tests of syncs, power losses, full disks and crashes run on new, reopened and restored stores. If a store is wrong
after a kill, the test prints the line at which the engine died.

Simulating a power loss needs Linux 5.5 or newer, and an engine that uses no `pwritev2`, no asynchronous I/O, and
`O_DSYNC` only with `pwrite`. Otherwise the summary says NOT CHECKED. The tests of full disks and syncs need seccomp,
on x86-64 or 64-bit ARM.

The suite has these gaps, so write your own tests:

- Power losses: it does not check that you sync a directory after you create or rename a file in it. It does not
  reorder unsynced pages. Nor does it check that `sync` covers a commit during which an earlier process died.
- Torn writes: it cuts short only writes that extend a file, not those within a file or across several files.
- Full disks: it does not fill the disk while you open or `activate` a store. It cannot refuse writes through a memory
  map, or writes in your own threads.
- Failing disks: it checks that a corrupt file causes no exception other than `StorageError`, but not that you detect
  the corruption.
- Disk space: check that your files stay bounded under steady writes, and that `free_bytes` and `file_bytes` are
  right. Check that a write succeeds after `release_reserve` and `exceed_limit`. The suite notices leftover stores
  only if you use `Generations`.
- Speed: check that `figures`, `restore_reserve` and each step of `count_keys` are quick, and that calls from the
  event loop do not wait for a running commit.
- Threads: it finds races only by chance. It does not check that your engine leaves the event loop alone.
- Later versions: your size limits must never shrink.

To skip the slow tests, pass `-k 'not durable and not shared_readers and not dictionary'`. To try more random
sequences of calls, set `examples = 2_000` in the test class.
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
