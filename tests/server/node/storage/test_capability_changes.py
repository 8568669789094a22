"""Acknowledged writes survive a torn store, and any change of the storage's capabilities between two starts."""

import asyncio
import errno
import shutil
import sqlite3
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import replace
from itertools import product
from unittest.mock import patch

import pytest
from msgspec import structs
from raftkv_storage_sqlite.plugin import SQLITE
from raftkv_storage_sqlite.sqlite_storage import Database, Read

from raftkv_core import ConsensusPlugin, commands
from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError, DataDirectoryError, StorageError
from raftkv_core.registry import Registry, installed_entry_points
from raftkv_core.values import raise_for_status
from raftkv_server.cli.offline.engine_migration import migrate
from raftkv_server.cli.offline.recovery import recover
from raftkv_server.fsm.storage.meta import IDENTITY_KEY
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.node.storage.backup import restore
from raftkv_server.node.storage.non_durable_storage import SnapshotFile
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.ports import free_ports
from raftkv_testing.registry import entry_point
from tests.support.waiting import until

OFF, ON = (), ("durable",)
REPLICATED = [pytest.param(name, marks=pytest.mark.long) for name in ("pysyncobj", "sidecar")]
ENGINES = ["solo", *REPLICATED]
HIDDEN = ConsensusPlugin("hidden", "tests.server.node.journal:SilentJournal", lambda _settings: frozenset())
REFUSAL = r"nothing was changed. Restore the settings in \[storage.own\]"


def first_index(parts):
    if parts.env.config.consensus.name != "sidecar":
        return parts.consensus.log.first_index
    status = parts.engine.status()
    return status.last_index - status.figures["log_entries"] + 1


class Node:
    """One data directory on SQLite, which remembers the keys that were acknowledged."""

    def __init__(self, folder, engine, logger):
        self.data, self.logger, self.keys = folder / "data", logger, []
        self.file = self.data / "streams/state.stream"
        options = {"node.data_dir": str(self.data), "node.bootstrap": True, "storage.use": "own"}
        options |= {"consensus.use": engine, "node.raft_bind": f"127.0.0.1:{free_ports(1)[0]}"}
        options |= {"log.segment_bytes": 16 << 20, "log.keep_entries": 0, "limits.request_timeout_s": 60}
        config = load_config(None, environ={}, options=options, registry=self.registry(OFF)).config
        self.config = structs.replace(config, transports=[])

    def registry(self, offered):
        storage = replace(SQLITE, name="own", capabilities=lambda _settings: frozenset(offered))
        return Registry([*installed_entry_points(), entry_point(storage, HIDDEN)])

    @asynccontextmanager
    async def _started(self, offered, crash):
        with DataDirectory.open(self.config, environ={}) as data:
            node = NodeRuntime(self.config, self.registry(offered), data, logger=self.logger)
            await node.start()
            try:
                await until(lambda: node.ready and node.parts.machine.members)
                yield node
            finally:
                await (node._abandon() if crash else node.stop())

    def run(self, offered, *, crash=False, trim=False):
        """Start the node, check all earlier writes, add one, and stop or crash."""

        async def session():
            async with self._started(offered, crash) as node:
                assert [key for key in self.keys if (await node.store.get(key))[0] is None] == []
                self.keys.append(b"key-%d" % len(self.keys))
                raise_for_status(await node.store.propose(commands.put(self.keys[-1], b"value")))
                parts, index = node.parts, node.parts.machine.applied.index
                if trim:
                    for _ in range(18):  # more than a segment
                        await node.store.propose(commands.put(b"filler", bytes(1 << 20)))
                    await parts.state.committer.make_durable(parts.machine.applied.index)
                    parts.engine.trim(parts.machine.durable.index)
                    await until(lambda: first_index(parts) > index)
                await parts.state.committer.visible(index)

        asyncio.run(session())

    def tear(self, statement="DELETE FROM rows WHERE tab = 'kv'"):
        with closing(sqlite3.connect(max(self.data.rglob("rows.db")))) as database, database:
            assert database.execute(statement).rowcount

    @contextmanager
    def losing_changes(self, name):
        """Undo the block's changes to one directory, as a power loss does if they were not synced."""
        before = shutil.copytree(self.data / name, self.data.parent / name)
        yield
        shutil.rmtree(self.data / name)
        before.rename(self.data / name)

    def disable_log_sync(self):
        self.config = structs.replace(self.config, log=structs.replace(self.config.log, sync=False))


@pytest.fixture(autouse=True)
def close_connections(monkeypatch):
    """Close what a crashed node leaves open. Otherwise SQLite warns when a later test collects it."""
    connect = Database.connect
    with ExitStack() as opened:
        monkeypatch.setattr(Database, "connect", lambda database: opened.enter_context(closing(connect(database))))
        yield


@pytest.fixture
def node(tmp_path, engine, logger):
    return Node(tmp_path, engine, logger)


@pytest.mark.parametrize("engine", [*ENGINES, "hidden"])
def test_torn_store_is_rebuilt_from_the_snapshot_file(node):
    """A crashed node starts, also if its consensus engine does not expose the log."""
    node.run(OFF)
    node.run(OFF, crash=True)
    node.tear()
    node.run(OFF)


@pytest.mark.parametrize("engine", [*ENGINES, "hidden"])
def test_torn_store_is_rebuilt_after_a_crash_during_the_first_run(node):
    """The first start writes a snapshot file of the empty store."""
    node.run(OFF, crash=True)
    node.tear()
    node.run(OFF)


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("statement", ["DELETE FROM rows WHERE tab = 'kv'", "UPDATE rows SET value = x'ff'"])
def test_torn_store_is_rebuilt_without_a_snapshot_file(node, statement):
    """Release 0.1.9 wrote no file at the first start. The store's metadata may be unreadable too."""
    node.run(OFF, crash=True)
    node.file.unlink()
    node.tear(statement)
    node.run(OFF)


@pytest.mark.parametrize("engine", ENGINES)
def test_torn_store_is_rebuilt_when_durability_is_enabled(node):
    """The snapshot file is removed after the rebuild."""
    node.run(OFF, crash=True)
    node.tear()
    node.run(ON)
    assert not node.file.exists()


@pytest.mark.parametrize("engine", ENGINES)
def test_node_with_non_durable_storage_refuses_to_start_from_a_stale_snapshot_file(node):
    """The file that release 0.1.9 left does not replace the only copy, and the message's remedy works."""
    node.run(OFF)
    stale = node.file.read_bytes()
    node.run(ON, trim=True)
    node.file.write_bytes(stale)
    with pytest.raises(ConfigError, match=REFUSAL):
        node.run(OFF)
    assert node.file.read_bytes() == stale
    node.run(ON)
    node.run(OFF, crash=True)
    node.tear()
    node.run(OFF)


@pytest.mark.parametrize("engine", REPLICATED)
def test_recovery_does_not_load_a_stale_snapshot_file(node):
    """Nor does a later start, although the log of the new epoch is complete."""
    node.run(OFF)
    stale = node.file.read_bytes()
    node.run(ON, trim=True)
    node.file.write_bytes(stale)
    with pytest.raises(ConfigError, match=REFUSAL):
        recover(node.config, node.registry(OFF), node.logger, lambda _survivor: None)
    recover(node.config, node.registry(ON), node.logger, lambda _survivor: None)
    node.file.write_bytes(stale)
    with suppress(ConfigError):  # before the new log has an epoch, the store is used instead
        node.run(OFF)
    node.run(ON)
    for _ in range(2):  # the new log grows past the file's index
        node.file.write_bytes(stale)
        with pytest.raises(ConfigError, match=REFUSAL):
            node.run(OFF)
        node.run(ON)


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("offered", [ON, OFF])
def test_data_restored_from_a_backup_survives_a_crash(node, tmp_path, offered):
    """A log that begins at index 1 lacks the data of the backup."""
    node.run(OFF)
    backup = node.file.rename(tmp_path / "backup")
    shutil.rmtree(node.data)
    restore(node.config, node.registry(offered), backup, lambda _done, _total: None)
    node.run(offered, crash=True)
    if offered == OFF:
        node.tear()
    node.run(OFF)


@pytest.mark.parametrize("engine", ["solo"])
def test_lost_log_is_reported_and_not_recreated(node, tmp_path):
    """The node starts once the log is back."""
    node.run(ON)
    log = (node.data / "log").rename(tmp_path / "log")
    with pytest.raises(DataDirectoryError, match="is missing"):
        node.run(OFF)
    log.rename(node.data / "log")
    node.run(OFF)


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(("crash", "trim"), [*product([False, True], repeat=2)])
def test_each_storage_capability_can_change_between_restarts(node, crash, trim):
    """Every start succeeds, and has all earlier writes."""
    for offered in (OFF, (*ON, "shared_readers"), ("shared_readers",), ON):
        node.run(offered, crash=crash, trim=trim)
    node.run(OFF)


@pytest.mark.parametrize("engine", ["solo"])
@pytest.mark.parametrize("trim", [False, pytest.param(True, marks=pytest.mark.long)])
def test_durable_store_needs_no_snapshot_file_with_an_unsynced_log(node, trim):
    """`log.sync = false` takes `durable` from the node's capabilities, but not from its storage."""
    node.disable_log_sync()
    for _ in range(3):
        node.run(ON, trim=trim)
    assert not node.file.exists()


@pytest.mark.parametrize("engine", ["solo"])
@pytest.mark.parametrize(("offered", "has_file"), [(OFF, False), (OFF, True), (ON, True)])
def test_store_that_is_ahead_of_the_log_is_kept(node, offered, has_file):
    """The log reaches back far enough, but has lost its end."""
    node.run(OFF)
    stale = node.file.read_bytes()
    with node.losing_changes("log"):
        node.run(ON)
    if has_file:
        node.file.write_bytes(stale)
    node.run(offered)


@pytest.mark.parametrize("engine", ["solo"])
def test_partly_written_store_is_rebuilt_even_if_the_log_lost_its_last_write(node):
    """Without any sync, a power loss may lose the newest write, but the node starts."""
    node.disable_log_sync()
    node.run(OFF, crash=True)
    with node.losing_changes("log"):
        node.run(OFF, crash=True)
    node.keys.pop()
    node.tear()
    node.run(OFF)


@pytest.mark.parametrize("engine", ENGINES)
def test_store_whose_identity_row_is_missing_is_rebuilt(node):
    """No entry follows the snapshot file, so only earlier entries show that the file belongs to the log."""
    node.run(OFF)
    node.tear(f"DELETE FROM rows WHERE tab = 'meta' AND key = x'{IDENTITY_KEY.hex()}'")
    node.run(OFF)


@pytest.mark.parametrize("engine", ["solo", "hidden"])
def test_torn_store_is_rebuilt_whatever_its_engine_raises(node, monkeypatch):
    """Engines for release 0.1.9 were promised that the old store is not read."""
    node.run(OFF)
    node.run(OFF, crash=True)
    torn, get = max(node.data.rglob("rows.db")), Read.get

    def get_unless_torn(txn, table, key):
        if max(node.data.rglob("rows.db")) == torn:
            raise EOFError
        return get(txn, table, key)

    monkeypatch.setattr(Read, "get", get_unless_torn)
    node.run(OFF)
    assert node.logger.said("the store is torn or corrupt")
    assert node.logger.said("discarding the store")


@pytest.mark.parametrize("engine", ["solo"])
@pytest.mark.parametrize("method", ["get", "scan"])
@pytest.mark.parametrize("cause", [None, MemoryError(), OSError(errno.EMFILE, "Too many open files")], ids=repr)
def test_transient_read_error_does_not_discard_the_only_copy(node, monkeypatch, method, cause):
    """A single failure is retried. A lasting error of the machine stops the start."""
    node.run(ON)
    with node.losing_changes("log"):
        node.run(ON)
    read, failures = getattr(Read, method), [StorageError("busy")] * (2 if cause else 1)

    def read_after_failures(*arguments, **options):
        if failures:
            raise failures.pop() from cause
        return read(*arguments, **options)

    monkeypatch.setattr(Read, method, read_after_failures)
    if cause:
        with pytest.raises(StorageError, match="busy"):
            node.run(OFF)
    node.run(OFF)
    assert not node.logger.said("discarding the store")


@pytest.mark.parametrize("engine", ["solo"])
def test_failed_write_of_the_snapshot_file_does_not_discard_the_only_copy(node):
    """A torn store can cause the same error number, but only in a read."""
    node.run(ON)
    with node.losing_changes("log"):
        node.run(ON)
    error = OSError(errno.EINVAL, "cannot preallocate")
    with patch.object(SnapshotFile, "write", side_effect=error), pytest.raises(OSError, match="preallocate"):
        node.run(OFF)
    node.run(ON)


@pytest.mark.parametrize("engine", ["solo"])
def test_start_with_durable_storage_loads_a_snapshot_file_that_is_ahead_of_the_log(node):
    """A power loss tore the store and truncated the unsynced log, so only the file has all writes."""
    node.disable_log_sync()
    node.run(OFF)
    with node.losing_changes("log"):
        node.run(OFF)
    node.tear()
    node.run(ON)
    assert not node.file.exists()


@pytest.mark.parametrize("engine", ["hidden"])
def test_start_with_durable_storage_loads_and_removes_an_up_to_date_snapshot_file(node):
    """A power loss after a clean stop can tear the store. The file has all of its writes, so no log is needed."""
    node.run(OFF)
    node.tear()
    node.run(ON)
    assert not node.file.exists()


@pytest.mark.parametrize("engine", REPLICATED)
def test_power_loss_after_a_recovery_keeps_the_new_epoch(node):
    """The store falls back to the old epoch, at the same revision as the snapshot file."""
    node.run(OFF)
    with node.losing_changes("storage"):
        recover(node.config, node.registry(OFF), node.logger, lambda _survivor: None)
    node.run(OFF)


@pytest.mark.parametrize("engine", REPLICATED)
@pytest.mark.parametrize(
    ("offered", "statement"), [(OFF, "UPDATE rows SET value = x'ff'"), (ON, "DELETE FROM rows WHERE tab = 'kv'")]
)
def test_torn_store_is_rebuilt_after_a_recovery(node, offered, statement):
    """The new log has no command yet that could show whether it belongs to the snapshot file."""
    node.run(OFF)
    recover(node.config, node.registry(OFF), node.logger, lambda _survivor: None)
    node.tear(statement)
    node.run(offered)


@pytest.mark.parametrize("engine", ENGINES)
def test_power_loss_after_a_migration_keeps_the_new_epoch(node, engine):
    """The store falls back to the sealed epoch, at the same revision as the snapshot file."""

    async def seal():
        async with node._started(OFF, crash=False) as running:
            await running.parts.writes.sealing.seal(60)

    node.run(OFF)
    asyncio.run(seal())
    with node.losing_changes("storage"):
        assert migrate(lambda _name: node.config, engine, node.registry(OFF), node.logger, lambda _found: None)
    node.run(OFF)
