"""Mistakes that an author may make in the engines of `raftkv plugins new`, as edits of their source."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from textwrap import indent
from typing import NamedTuple

import pytest

Edit = tuple[str, str]


class Mistake(NamedTuple):
    """After the `edits`, the engine fails the contract's `test` with a message that matches `message`."""

    name: str
    test: str
    message: str
    edits: list[Edit]

    def plant(self, template: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> str:
        """Write an edited copy of the module `template`, and return its name. Child processes can import it too."""
        source = Path(find_spec(template).origin).read_text()
        for old, new in self.edits:
            assert old in source, f"the template no longer has {old!r}"
            source = source.replace(old, new, 1)
        (folder / f"{self.name}.py").write_text(source)
        monkeypatch.syspath_prepend(folder)
        monkeypatch.setenv("PYTHONPATH", str(folder), prepend=":")
        return self.name


def drop(statement: str) -> Edit:
    return statement, "pass"


def before(statement: str, added: str) -> Edit:
    return statement, f"{added}; {statement}"


def method(beside: str, source: str) -> Edit:
    """Add a method to the first class that has the method `beside`."""
    return f"    def {beside}(", f"{indent(source, '    ')}\n    def {beside}("


# ---------------------------------------------------------------- storage

SYNC_BODY = '"""Each commit is on the disk already."""'
SWITCH = "self.storage.database.move_to(live)"
SYNC_LEVEL = ('"PRAGMA synchronous = FULL"', '"PRAGMA synchronous = " + getattr(self, "level", "FULL")')
DEFERRED = [("synchronous = FULL", "synchronous = NORMAL"), ("commits_at_risk = 0", "commits_at_risk = None")]
SYNC_WAL = 'os.fsync(os.open(self.directory / f"generation-{self.generation}/rows.db-wal", os.O_RDONLY))'
SYNC_IF_DIRTY = (SYNC_BODY, f'if vars(self.database).pop("dirty", False): {SYNC_WAL}')
SYNC_ONCE = (SYNC_BODY, f'if not hasattr(self, "synced"): self.synced = {SYNC_WAL}')
OPEN_WITH_DSYNC = "os.open(__file__, os.O_RDONLY | os.O_DSYNC)"
POWER_LOSS = "test_power_loss_keeps_synced_commits"

DEFERRED_SYNC = Mistake("deferred_sync", "", "", [*DEFERRED, (SYNC_BODY, SYNC_WAL)])
"""No mistake: the sound engine on which the mistakes in `sync` are built."""

SPLIT_WRITE = """
from raftkv_core import BufferedWrite

class SplitWrite(BufferedWrite):
    def __init__(self, database):
        super().__init__(Read(database), name="split")
        self.database = database

    def write_batch(self, changes):
        rows = [(table, key, row) for table, its in changes.items() for key, row in its.items()]
        for at in range(0, len(rows), 1_000):
            with Write(self.database) as txn:
                for table, key, row in rows[at : at + 1_000]:
                    txn.delete(table, key) if row is None else txn.put(table, key, row)
                txn.commit()

    def check_storage(self): ...
    def release(self): ...

"""

STORAGE = [
    Mistake(
        "split_commit",
        "test_large_commit_becomes_visible_at_once",
        "must not be split into batches",
        [("return Write(", "return SplitWrite("), ("def known(", f"{SPLIT_WRITE}def known(")],
    ),
    Mistake("syncs_only_once", POWER_LOSS, "loses durable commits", [*DEFERRED, SYNC_ONCE]),
    Mistake(
        "syncs_only_once_beside_a_dsync_file",
        POWER_LOSS,
        "loses durable commits",
        [*DEFERRED, SYNC_ONCE, before("self.directory = directory", OPEN_WITH_DSYNC)],
    ),
    Mistake(
        "unescaped_uri",
        "test_directory_name_may_have_characters_of_uris",
        "escape its path in a URI",
        [("{(folder / 'rows.db').absolute().as_uri()}", "file:{folder / 'rows.db'}")],
    ),
    Mistake(
        "unsynced_after_restore",
        "test_what_is_called_durable_was_synced",
        "in a restored store: .* before any fsync",
        [SYNC_LEVEL, before(SWITCH, 'self.storage.database.level = "OFF"')],
    ),
    Mistake(
        "unsynced_after_reopening",
        POWER_LOSS,
        "in a reopened store",
        [
            SYNC_LEVEL,
            before("self.directory = directory", 'Database.level = "OFF" if directory.exists() else "FULL"'),
        ],
    ),
    Mistake(
        "unsynced_during_restore",
        "test_power_loss_takes_only_commits_at_risk",
        "after a commit during a restore",
        [SYNC_LEVEL, before("self.storage = storage", 'storage.database.level = "OFF"')],
    ),
    Mistake(
        "syncs_wrong_file",
        POWER_LOSS,
        "loses durable commits",
        [*DEFERRED, (SYNC_BODY, SYNC_WAL.replace("-wal", ""))],
    ),
    Mistake(
        "syncs_only_puts",
        POWER_LOSS,
        "after a commit of delete",
        [*DEFERRED, SYNC_IF_DIRTY, before('self.run("INSERT', "self.database.dirty = True")],
    ),
    Mistake(
        "syncs_only_own_commits",
        "test_sync_covers_commits_of_an_earlier_process",
        "earlier process's commits loses",
        [*DEFERRED, SYNC_IF_DIRTY, before('self.run("COMMIT")', "self.database.dirty = True")],
    ),
    Mistake(
        "unsynced_activation",
        POWER_LOSS,
        "after activate",
        [before("self.storage.generations.switch()", "os.fsync = os.fdatasync = id")],
    ),
    Mistake(
        "leaks_library_errors",
        "test_corrupt_files_raise_storage_error",
        "not .*DatabaseError",
        [("except sqlite3.Error", "except sqlite3.OperationalError")],
    ),
    Mistake(
        "every_error_is_full",
        "test_corrupt_files_raise_storage_error",
        "not .*StorageFull",
        [('"full" in str(error)', "True")],
    ),
    Mistake(
        "heads_of_another_snapshot",
        "test_optional_reads_belong_to_their_transaction",
        "may see a later commit",
        [method("get", "def scan_heads(self, *range_): return Read(self.database).scan(*range_[:3])")],
    ),
    Mistake(
        "short_heads",
        "test_scan_heads_gives_the_beginnings_of_a_scan",
        "only after head_bytes",
        [method("get", "def scan_heads(self, *a, **k): return ((key, b'') for key, _ in self.scan(*a[:3], **k))")],
    ),
    Mistake(
        "one_neighbor",
        "test_neighbors_are_the_rows_on_both_sides_of_a_key",
        "on each side",
        [method("get", "def neighbors(self, table, key): return [*self.scan(table, key, limit=1)]")],
    ),
    Mistake(
        "size_of_the_head",
        "test_scan_sizes_gives_the_whole_lengths",
        "whole length",
        [method("get", "def scan_sizes(self, *a): return ((*row, a[3]) for row in self.scan(*a[:3]))")],
    ),
    Mistake(
        "counts_one_batch",
        "test_count_keys_adds_up_to_the_keys_of_a_range",
        "must add up",
        [method("get", "def count_keys(self, *range_): yield len(self.scan_keys(*range_, 2048))")],
    ),
    Mistake(
        "accepts_any_table",
        "test_every_table_exists_and_no_other",
        "KeyError is expected",
        [drop("raise KeyError(table)")],
    ),
    Mistake(
        "shared_cursor",
        "test_scans_can_be_interleaved",
        "its own cursor",
        [
            ("self.connection.execute(", 'vars(self).setdefault("cursor", self.connection.cursor()).execute('),
            drop("self.scans.add(cursor)"),
            ("yield from cursor", "yield from iter(cursor.fetchone, None)"),
        ],
    ),
    Mistake("eager_scan", "test_scans_read_on_demand", "on demand", [("from cursor", "from cursor.fetchall()")]),
    Mistake(
        "scan_outlives_transaction",
        "test_an_ended_transaction_refuses",
        "must be refused",
        [("from cursor", "from cursor.fetchall()")],
    ),
    Mistake(
        "late_snapshot",
        "test_snapshots_of_many_ages",
        "a snapshot changed",
        [drop('self.run("SELECT 1 FROM rows LIMIT 1")')],
    ),
    Mistake(
        "commits_in_batches",
        "test_large_transaction_is_atomic",
        "must not commit in parts",
        [
            before(
                'self.run("INSERT', 'self.connection.total_changes == 10_000 and self.run("COMMIT").execute("BEGIN")'
            )
        ],
    ),
    Mistake(
        "truncates_key_of_get",
        "test_invalid_sizes_touch_no_row",
        "get must find nothing",
        [("key).fetchone()", "key[:TABLE_KEY_BYTES_MAX]).fetchone()")],
    ),
    Mistake(
        "accepts_any_value",
        "test_a_row_that_is_too_large_is_refused",
        "put must refuse",
        [(" or len(value) > ROW_BYTES_MAX", "")],
    ),
    Mistake(
        "second_close_frees_writer",
        "test_ended_write_does_not_affect_the_next",
        "refused at once",
        [
            ("if not self.ended:\n            super()", "if True:\n            super()"),
            ("uri=True", "uri=True, timeout=1.1"),
        ],
    ),
    Mistake(
        "commits_after_close",
        "test_close_invalidates_the_write_transaction",
        "after the storage was closed",
        [('self.run("COMMIT")', 'self.connection.execute("COMMIT")')],
    ),
    Mistake(
        "reads_after_close",
        "test_a_closed_storage_refuses",
        "transactions are invalid",
        [(" or self.database.closed", "")],
    ),
    Mistake(
        "space_needs_the_writer",
        "test_event_loop_calls_do_not_wait_for_the_writer",
        "space must work while",
        [("with self.read() as txn", "with self.write() as txn")],
    ),
    Mistake(
        "space_in_pages",
        "test_space_is_told_truly_and_cheaply",
        "used_bytes grew by",
        [("(pages - unused) * size", "pages - unused")],
    ),
    Mistake(
        "cached_space",
        "test_space_describes_the_activated_store",
        "count the new store",
        [("(pages - unused) * size", 'vars(self).setdefault("used", pages * size)')],
    ),
    Mistake(
        "free_pages_are_used",
        "test_free_pages_do_not_count_as_used",
        "must not count free pages",
        [("(pages - unused)", "pages")],
    ),
    Mistake(
        "endless_disk", "test_free_space_fits_the_disk", "the file system has only", [("disk.f_bavail", "2**50")]
    ),
    Mistake(
        "keeps_reserve",
        "test_the_reserve_comes_and_goes",
        "a released reserve",
        [("file_bytes=", "reserve_bytes=4096, file_bytes=")],
    ),
    Mistake(
        "camel_case_metric",
        "test_what_it_says_of_itself",
        "not in snake_case",
        [method("space", "def figures(self): return {'freePages': 0}")],
    ),
    Mistake(
        "keeps_discarded_files",
        "test_discarded_restore_is_removed",
        "discard must remove",
        [drop("self.storage.generations.discard()")],
    ),
    Mistake(
        "keeps_old_stores",
        "test_maintain_removes_stores_without_readers",
        "must remove an old store",
        [drop("self.generations.tidy()")],
    ),
    Mistake(
        "keeps_connection",
        "test_close_releases_all_files",
        "must release all files",
        [("old.close()", "self.old = old")],
    ),
    Mistake(
        "discards_newer_restore",
        "test_ended_restore_does_not_affect_the_next",
        "discard of a restore that was discarded",
        [("if self.storage.restore is self", "if self.storage.restore")],
    ),
    Mistake(
        "maintain_discards_restore",
        "test_restore_is_independent_of_the_writer",
        "during maintenance",
        [before("self.generations.tidy()", "self.generations.discard()")],
    ),
    Mistake(
        "unreadable_during_activation",
        "test_reader_threads_continue_during_activate",
        "readers must continue",
        [before(SWITCH, 'self.storage.database.uri = "file:?mode=ro"; threading.Event().wait(0.02)')],
    ),
    Mistake(
        "reader_cleans_up",
        "test_reader_ignores_unfinished_work",
        "leave an unfinished restore alone",
        [before("self.held = ", 'Generations(directory, name="sqlite", engine="1").discard()')],
    ),
    Mistake(
        "reader_stays_open",
        "test_closed_reader_refuses",
        "a closed reader",
        [("self.database.close()\n        self.held", "self.held")],
    ),
]

# ---------------------------------------------------------------- consensus

REPLAY = "await self._replay(machine)"
CLOSE = "self._log.close(deadline_s)"
BACKLOG = "test_backlog_is_applied_in_batches"
STALLED = "test_stalled_disks_commit_nothing"
PERSISTED = "test_stopped_member_reports_its_persisted_state"

CONSENSUS = [
    Mistake(
        "reports_bind_address", "test_member_has_its_advertised_address", "not `bind`", [(".advertise", ".bind")]
    ),
    Mistake(
        "reuses_term_of_entries",
        "test_new_entries_have_the_leaders_term",
        "its leader's term",
        [("term = self._log.term", "term = self._log.last.term or self._log.term")],
    ),
    Mistake(
        "leaves_log_open", "test_stop_closes_the_log", "also without `start`", [(CLOSE, f"if self._machine: {CLOSE}")]
    ),
    Mistake(
        "task_outlives_stop",
        "test_stop_ends_pending_work",
        "after `stop` had returned",
        [
            (
                'self._context.spawn(self._apply_rest(), "apply")',
                "import asyncio; asyncio.create_task(self._apply_rest())",
            )
        ],
    ),
    Mistake(
        "serves_during_replay",
        "test_requests_during_replay_are_safe",
        "during replay returned",
        [before(REPLAY, 'self._role = "leader"')],
    ),
    Mistake(
        "alone_before_replay",
        "test_short_replays_are_complete",
        "apply all acknowledged entries first",
        [before(REPLAY, "machine.on_alone(True)")],
    ),
    Mistake(
        "skips_single_entry",
        "test_short_replays_are_complete",
        "is never lost|all acknowledged",
        [("while index <", "while index + 1 <")],
    ),
    Mistake("replays_one_batch", BACKLOG, "is never lost|all acknowledged", [("while index <", "if index <")]),
    Mistake("unlimited_batch", BACKLOG, "keep batches to", [(" and batch_bytes < APPLY_BATCH_BYTES", "")]),
    Mistake(
        "checks_capacity_once",
        BACKLOG,
        "while `room` is 0",
        [("if not machine.room", "if not index and not machine.room")],
    ),
    Mistake(
        "forgets_rest_of_backlog", BACKLOG, "never applied", [("if unapplied and", "if not batch and unapplied and")]
    ),
    Mistake(
        "applies_unsynced_backlog",
        "test_backlog_excludes_unsynced_entries",
        "when its log had synced up to",
        [("self._on_synced(self._log.synced_index)", "self._on_synced(self._log.last_index)")],
    ),
    Mistake(
        "unsynced_term",
        "test_term_is_durable_before_leading",
        "never used twice",
        [("await self._log.wait_flushed()\n        await self._replay", "await self._replay")],
    ),
    Mistake(
        "places_when_stopped",
        "test_nothing_is_served_before_start_and_after_stop",
        "`place` must return None",
        [('if self._role != "leader"', "if False")],
    ),
    Mistake(
        "places_corrupt_entry",
        "test_a_damaged_entry_is_refused",
        "`place` must return None",
        [("MachineFault:\n            return None", "MachineFault: pass")],
    ),
    Mistake(
        "reports_unsynced_commit",
        STALLED,
        "`commit_index` must not",
        [("leader, log.synced_index", "leader, log.last_index")],
    ),
    Mistake(
        "waits_for_disk",
        STALLED,
        "submit did not end",
        [before("return self.place(entry)", "await self._log.wait_flushed()")],
    ),
    Mistake("stop_waits_for_disk", STALLED, "within its deadline", [before(CLOSE, "await self._log.wait_flushed()")]),
    Mistake(
        "trims_one_more",
        "test_trim_keeps_the_next_entry",
        "never trimmed beyond",
        [("trim(index)", "trim(index + 1)")],
    ),
    Mistake(
        "resets_migrated_log",
        "test_power_loss_after_a_change_of_engine_loses_nothing",
        "is never lost|all acknowledged",
        [before("self._machine = machine", "self._log.base.index and self._log.reset(machine.applied)")],
    ),
    Mistake(
        "leader_is_follower",
        "test_member_statuses_match_the_cluster",
        "the role `leader`",
        [("else status.role", 'else "follower"')],
    ),
    Mistake(
        "unwatched_is_unapplied",
        "test_hints_do_not_stop_replication",
        "never applied",
        [method("trim", "def set_watched(self, is_watched): self._is_apply_task_scheduled = not is_watched")],
    ),
    Mistake(
        "only_voter_steps_down",
        "test_step_down_spares_followers_and_the_only_voter",
        "must do nothing",
        [method("trim", "async def step_down(self, abstain_s): self._role = 'follower'")],
    ),
    Mistake(
        "no_surviving_voters",
        PERSISTED,
        "the voters or None",
        [method("trim", "async def surviving_members(self, state): return []")],
    ),
    Mistake(
        "invents_refusal",
        PERSISTED,
        "there is no refusal",
        [method("trim", "async def forget_witness(self, confirm): confirm(('', '', ''))")],
    ),
]
