"""The LMDB engine passes the storage contract with each combination of settings that changes its behaviour."""

from __future__ import annotations

from typing import ClassVar

from raftkv_storage_lmdb import plugin as lmdb_plugin

from raftkv_core.hookspecs import StoragePlugin
from raftkv_testing.storage import StorageContract


def _registered() -> StoragePlugin:
    found: list[StoragePlugin] = []
    lmdb_plugin.raftkv_register_storage(found.append)
    return found[0]


class TestByDefault(StorageContract):
    """The whole contract with default settings, except for a small reserve that is quick to copy."""

    plugin = _registered()
    long_tests = (
        "test_a_crash_in_activation_beside_a_reader",
        "test_a_reader_leaves_the_directory_alone",
        "test_a_reader_that_dies_harms_nobody",
        "test_close_releases_all_files",
        "test_it_agrees_with_a_dictionary",
        "test_maintain_removes_stores_without_readers",
        "test_reader_threads_beside_the_writer",
        "test_reader_threads_continue_during_activate",
        "test_scans_read_on_demand",
    )
    settings: ClassVar = {"reserve_bytes": 1 << 20}


class TestMetasync(StorageContract):
    """The contract with each commit fully synced. Creation and activation take the same steps as by default."""

    plugin = _registered()
    long_tests = (
        *TestByDefault.long_tests,
        "test_a_crash_in_a_commit_leaves_all_of_it_or_nothing",
        "test_a_killed_writer_leaves_whole_commits",
        "test_directory_name_may_have_characters_of_uris",
        "test_keys_of_every_length_are_distinct",
        "test_keys_that_begin_alike_are_in_order",
        "test_what_finds_no_room_never_happened",
        "test_what_is_called_durable_was_synced",
    )
    test_a_crash_in_creation_leaves_a_store_or_none = None
    test_a_crash_in_activation_leaves_the_old_store_or_the_new = None
    test_a_crash_in_activation_beside_a_reader = None
    settings: ClassVar = {"metasync": True, "reserve_bytes": 1 << 20}


class TestNewEngine(StorageContract):
    """The contract with LMDB 1.0. Creation and activation take the same steps as by default."""

    plugin = _registered()
    long_tests = TestMetasync.long_tests
    test_a_crash_in_creation_leaves_a_store_or_none = None
    test_a_crash_in_activation_leaves_the_old_store_or_the_new = None
    test_a_crash_in_activation_beside_a_reader = None
    settings: ClassVar = {"engine": "1.0", "reserve_bytes": 0}
