"""Offline commands change the store of a stopped node."""

from __future__ import annotations

from raftkv_storage_lmdb.lmdb_storage import LmdbStorage

from raftkv_core.config import Config, NodeSettings, Selected
from raftkv_core.registry import Registry
from raftkv_server.cli.offline.stopped_node import change_store
from raftkv_server.process.datadir import DataDirectory


def test_offline_change_is_synced_after_its_commit(tmp_path, syncs, monkeypatch):
    """The sync reaches the engine through the layer of checksums, which a running node uses too."""
    storage = Selected(name="lmdb", settings={"reserve_bytes": 0})
    config = Config(
        node=NodeSettings(data_dir=str(tmp_path)), storage=storage, consensus=Selected(name="solo"), transports=[]
    )
    monkeypatch.setattr(LmdbStorage, "sync", lambda _storage: syncs.note("sync the storage"))

    def change(txn):
        txn.put("meta", b"key", b"value")
        syncs.take()

    with DataDirectory.open(config, environ={}) as data:
        change_store(config, Registry.discover(), data, change)
        events = [event for event in syncs.take() if "lock.mdb" not in event]
    assert events == ["write storage/generation-1/data.mdb", "sync the storage"]
