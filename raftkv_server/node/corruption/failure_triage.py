"""Decides whether a node failed because its store is corrupt. Its state survives in-process restarts."""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final

from raftkv_core.config import Config
from raftkv_core.config.checks import capabilities, is_storage_durable
from raftkv_core.errors import MachineFault, RaftkvError, StorageDamaged, StorageError, StorageFull, StreamNeeded
from raftkv_core.generations import OtherEngine
from raftkv_core.interfaces.consensus import Consensus
from raftkv_core.registry import Registry
from raftkv_server.fsm.storage.scrub import UNREADABLE, find_damage
from raftkv_server.node.corruption.crash_detection import read_crashes
from raftkv_server.node.corruption.repair_files import LOST, RepairFiles
from raftkv_server.node.plugin_errors import PluginErrorReporter
from raftkv_server.node.storage.log_consistency import StoreLost
from raftkv_server.node.storage.non_durable_storage import make_storage
from raftkv_server.process.datadir import DataDirectory

__all__ = ["CRASHED", "REPLACE", "FailureTriage", "last_resort"]

REPLACE: Final = (
    "move this node's data directory aside, and replace the node by one with a new id (`raftkv members replace`; "
    "with node.auto_join, a restart does that)"
)
_RESTORE: Final = "move the data directory aside, and restore a backup (`raftkv restore`)"
CRASHED: Final = "reading it has crashed the node twice"
_OPTIONAL_READERS: Final = frozenset(("scrubber.py", "snapshot_sender.py", "bad_rows.py"))
"""Modules that read the store but are not needed to serve. A node whose store crashes only these can still serve.

Do not rename them: after an upgrade or a rollback, another release looks for these names in the crash traces.
"""
FAILURES_MAX: Final = 2
"""The number of failures after which the store counts as unusable.

The first failure only restarts the node, which replays its log and so reads the same rows again.
"""


def last_resort(damage: str) -> str:
    """Return the remedy for a store that no other member can repair."""
    if damage == LOST:
        return f"stop the node and put its lost folder back in place of the new one, or {_RESTORE}"
    return (
        "stop the node and export what is readable (`raftkv salvage`), which may be newer than any backup; then "
        f"{_RESTORE}"
    )


class FailureTriage:
    """Diagnoses node failures, and quarantines a corrupt store for repair.

    Call `before_start` and `after_failure` while the node's components are closed.
    """

    def __init__(self, config: Config, registry: Registry, data: DataDirectory, logger: Any) -> None:
        self._config = config
        self._registry = registry
        self._data = data
        self._logger = logger
        self._offered = capabilities(config, registry)
        self.files = RepairFiles(data, is_durable=is_storage_durable(config, registry))
        self.seen_damage = ""
        """Corruption that a read in this process has hit since the last scrub began. Any thread may set it."""
        self.is_repairing = False
        """Whether the corrupt store is quarantined, and the node runs on an empty store."""
        self.is_unusable = False
        """Whether the node cannot run on the quarantined store, so that putting it back is pointless."""
        self.scans_crash = False
        """Whether a full scan of the store would crash this process."""
        self.has_old_entries = False
        """Whether an earlier process has logged more than the first entry, which a bootstrap writes."""
        self._failures = 0

    def note(self, error: StorageDamaged) -> None:
        self.seen_damage = str(error)

    def before_start(self) -> None:
        """Resume an unfinished repair of the store, or begin one if the storage engine keeps crashing the process.

        Raises StorageDamaged if a repair is needed but impossible.
        """
        if self.files.has_unrecorded_repair:
            # A repair has just replaced the store, so what was known about the old store no longer holds.
            self.files.record_repair()
            self.scans_crash = False
            self._failures = 0

        self.seen_damage = ""
        self.is_repairing = self.files.is_set_aside
        storage_plugin = self._registry.storage(self._config.storage.name)
        storage_package = PluginErrorReporter.of(storage_plugin, self._registry, self._logger).package
        if self.is_repairing:
            # The corrupt store is in quarantine, and the repair must start from an empty one.
            self.files.clear_store()
        else:
            self.is_unusable = False
            self._handle_repeated_crashes(storage_package)

    def _handle_repeated_crashes(self, storage_package: str) -> None:
        """If the storage engine has crashed the process repeatedly, stop scanning the store, or quarantine it."""
        crashes = read_crashes(self._data.crashes_file, storage_package)
        if len(crashes) < FAILURES_MAX:
            return
        self._data.crashes_file.write_bytes(b"")
        self.scans_crash = True
        crashed_while_serving = any(_OPTIONAL_READERS.isdisjoint(files) for files in crashes)
        if crashed_while_serving:
            self._quarantine_store(CRASHED)

    def after_failure(self, error: BaseException | None) -> bool:
        """Return whether the failed node should restart, to confirm or repair the corruption or loss of its store.

        `error` is None if the failure came without an exception. Raises StorageDamaged if no repair is possible.
        """
        if self.is_repairing:
            # The repair itself has failed, so there is no further one to try.
            self._abandon_repair(error)
            return False

        if self.repairs_loss(error):
            # The store's files are missing, which needs no confirmation, and another member can replace them.
            self._quarantine_store(LOST)
            return True

        damage = self._find_cause(error)
        if not damage:
            return False

        self._failures += 1
        is_confirmed = self._failures >= FAILURES_MAX
        if is_confirmed:
            self._quarantine_store(damage)
        else:
            self._logger.warning("the store seems damaged, so the node retries to confirm it", damage=damage)
        return True

    def _abandon_repair(self, error: BaseException | None) -> None:
        """Handle a failure during a repair. StorageDamaged means that none is possible, so the old store returns."""
        if isinstance(error, StorageDamaged) and self.files.is_set_aside:
            self.files.put_back()

    def repairs_loss(self, error: BaseException | None) -> bool:
        """Return whether the error means that the store is lost and can be restored from another member.

        Even a complete log lacks the data that a cluster was restored from. A new member that never had that data
        must get it from the backup instead.
        """
        data = self._data
        had_store = self.has_old_entries and bool(data.identity.cluster_id) and not data.unrestored_file.exists()
        is_lost = isinstance(error, StoreLost) or (isinstance(error, StreamNeeded) and had_store)
        return is_lost and self._can_repair()

    def refusal(self, damage: str) -> StorageDamaged:
        """Build the error, with a remedy, for a node that cannot repair the corruption described by `damage`."""
        remedy = f"If another node is intact, {REPLACE}. Otherwise" if "replicated" in self._offered else "To go on,"
        return StorageDamaged(f"the store in {self.files.store} is damaged: {damage}. {remedy} {last_resort(damage)}")

    def _can_repair(self) -> bool:
        engine = self._registry.load(self._registry.consensus(self._config.consensus.name))
        can_ask = getattr(engine, "ask_member", Consensus.ask_member) is not Consensus.ask_member
        return can_ask and self._config.node.self_repair

    def _quarantine_store(self, damage: str) -> None:
        if not self._can_repair():
            raise self.refusal(damage)
        self.files.set_aside(damage)
        self._failures = 0
        self.is_repairing = True
        self.is_unusable = True

    def _find_cause(self, error: BaseException | None) -> str:
        """Describe the store corruption that caused the node's failure; "" if there is none. May scan the store.

        `error` is None if the failure came without an exception.
        """
        # These storage errors have other causes, so they must not reach the checks below.
        if isinstance(error, (OtherEngine, StorageFull)):
            return ""
        if isinstance(error, StorageDamaged):
            return str(error)
        # `seen_damage` describes corruption that a read or a scan has found before the failure.
        if error is None:
            return self.seen_damage

        may_come_from_corrupt_row = isinstance(error, (MachineFault, StorageError, AssertionError, *UNREADABLE))
        if not may_come_from_corrupt_row:
            return ""
        if self.seen_damage:
            return self.seen_damage
        # Scan the whole store for corrupt rows, unless such scans have been crashing the process.
        return CRASHED if self.scans_crash else self._scrub()

    def _scrub(self) -> str:
        """Scan the store for corruption after an unexplained error.

        A corrupt row without a checksum can cause any error.
        """
        try:
            storage, _snapshot_file = make_storage(self._config, self._registry, self._data, self._logger)
            with closing(storage), storage.read() as txn:
                return find_damage(txn)
        except (RaftkvError, OSError) as error:
            self._logger.debug("the store could not be checked", reason=str(error))
            return ""
