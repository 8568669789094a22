from raftkv_storage_sqlite.plugin import SQLITE

from raftkv_testing.storage import StorageContract


class TestSqlite(StorageContract):
    plugin = SQLITE
