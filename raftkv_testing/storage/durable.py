"""The storage contract, part five: the capability `durable`, tested with kills, power losses and a full disk.

After `kill -9`, the operating system still writes the data that it has accepted. A simulated power loss drops it.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, get_args

import msgspec

from raftkv_testing.storage.kit import StorageKit, contents, needs, quick_folder
from raftkv_testing.storage.processes import Child
from raftkv_testing.storage_child.kill_points import DIED
from raftkv_testing.storage_child.roles import (
    NEW,
    OLD,
    Origin,
    Rows,
    changed_rows,
    changes,
    numbered_rows,
    shown_rows,
)

__all__ = ["DurableContract"]


class DurableContract(StorageKit):
    """Tests that a durable engine survives crashes and a full disk."""

    unchecked = ""
    """What the current test could not check, for the summary of the run."""

    @needs("durable")
    def test_a_killed_writer_leaves_whole_commits(self, directory: Path) -> None:
        """After kill -9 during commits, the first N commits are complete, and N includes all synced ones."""
        survived = 0
        for rounds in (1, 40, 7, 90):
            # The writer sends pairs such as ["committed", 7]; keep the newest number of each kind.
            reported = {"committed": survived, "synced": survived}
            with Child("committer", self.spec(directory)) as writer:
                for _number in range(rounds):
                    reported.update([writer.receive()])
                reported.update(writer.kill())

            storage = self.make(directory)
            found = contents(storage)
            at_risk = storage.commits_at_risk
            storage.close()
            survived = int(found.get("meta", {}).get(b"number", b"0"))
            assert found == numbered_rows(survived), (
                f"commits must be atomic and survive in order: the newest that kill -9"
                f" left is {survived}, but the rows are not those that the commits 1 to {survived} leave"
            )
            _assert_kept(survived, reported["committed"], reported["synced"], at_risk, "after kill -9")

    @needs("durable")
    def test_a_crash_in_a_commit_leaves_all_of_it_or_nothing(self) -> None:
        """If a process dies at any step of `commit` or `sync`, the next one finds the first commits complete,
        including all synced ones, and can add more."""
        _for_each_origin(self._check_crashes_in_commits)

    @needs("durable")
    def test_power_loss_keeps_synced_commits(self) -> None:
        """After `sync` or `activate`, the synced content of the files has every commit."""
        _for_each_origin(partial(self._check_power_losses, "synced"))

    @needs("durable")
    def test_power_loss_takes_only_commits_at_risk(self) -> None:
        """Without `sync`, the synced content of the files has whole commits, and lacks at most `commits_at_risk`."""
        _for_each_origin(partial(self._check_power_losses, "unsynced"))

    @needs("durable")
    def test_sync_covers_commits_of_an_earlier_process(self) -> None:
        """`sync` makes the commits of a killed process durable, even if this process has written nothing."""
        _for_each_origin(partial(self._check_power_losses, "inherited"))

    @needs("durable")
    def test_corrupt_files_raise_storage_error(self) -> None:
        """If opening or reading a corrupt store raises an exception, it is a StorageError other than StorageFull."""
        for report in self._reports("corruption"):
            assert report.get("error", DIED) == DIED, f"a corrupt store must raise StorageError, not {report}"

    @needs("durable")
    def test_what_is_called_durable_was_synced(self) -> None:
        """The engine asks the kernel to sync before `sync` returns, and as often as `commits_at_risk` promises. A
        kill cannot show that, as the kernel writes the data anyway."""
        _for_each_origin(self._check_syncs)

    @needs("durable")
    def test_what_finds_no_room_never_happened(self) -> None:
        """On a full disk, `commit` or `sync` raises StorageFull. Such a commit has no effect. Once there is space
        again, this process and later ones can continue."""
        _for_each_origin(self._check_full_disk)

    @needs("durable")
    def test_a_crash_in_creation_leaves_a_store_or_none(self) -> None:
        """If a process dies while it creates a store, the next one opens it, empty, and everything works."""
        for report in self._reports("creation"):
            found = self._after_crash(report)
            assert found == {}, f"a new store must be empty, also {_when(report)}, but it has rows: {found}"

    @needs("durable")
    def test_a_crash_in_activation_leaves_the_old_store_or_the_new(self) -> None:
        """If a process dies in `activate`, the next one finds all old rows or all new ones, and can continue."""
        self._activations("activation")

    @needs("durable", "shared_readers")
    def test_a_crash_in_activation_beside_a_reader(self) -> None:
        """A reader in another process keeps all old rows until it reopens; then it sees the same as the next
        writer."""
        for report in self._activations("activation_beside_a_reader"):
            witness = report["witness"]
            then = report["witness_then"]
            for what in ("pinned", "newest"):
                _assert_rows(
                    witness, what, OLD, f"a reader stays with the old store until it reopens, also {_when(report)}"
                )

            _assert_rows(then, "pinned", OLD, "a snapshot elsewhere must survive the next opening of the storage")
            _assert_rows(
                witness,
                "reopened",
                shown_rows(report["storage"]["rows"]),
                f"a reader that reopens must find the store that is valid, also {_when(report)}",
            )

    def _check_crashes_in_commits(self, origin: Origin) -> None:
        """Check that each crash leaves only whole commits, all durable ones among them, and a usable store."""
        for report in self._reports("commits", origin):
            when = _when(report)
            found = self._found(report)
            _assert_whole(found, when)
            there = next(number for number in range(len(changes()) + 1) if changed_rows(number) == found)
            committed, synced = report["done"]
            _assert_kept(there, committed, synced, report["storage"]["at_risk"], when)
            _assert_goes_on(report, found, when)

    def _check_syncs(self, origin: Origin) -> None:
        for report in self._reports("syncs", origin):
            assert report.get("error", DIED) == DIED, f"the engine fails without a crash: {report}"
            assert not report.get("broken"), (
                f"{report['broken']} before any fsync, fdatasync, msync or write with O_DSYNC: a power loss would"
                " lose what the node has dropped from its log"
            )

    def _check_full_disk(self, origin: Origin) -> None:
        """Check the error and the remaining rows after the second of `changes`, or its sync, met a full disk."""
        for report in self._reports("full", origin):
            full = report["full"]
            assert "rows" in full, f"the engine must accept writes again once space is free: {full}"
            call = full["refused"]
            assert not call or full["error"] == "StorageFull", (
                f"on a full disk, {call} must raise StorageFull, not {full['error']}: {full['message']}"
            )
            rule = "a commit that raises StorageFull never happened" if call == "commit" else "it was committed"
            wanted = changed_rows(1 if call == "commit" else 2)
            seen = shown_rows(full["rows"])
            assert seen == wanted, f"{rule}, but this process sees afterwards {_rows_short(seen)}"

            # The child added this row once space was free.
            wanted.setdefault("kv", {})[b"room"] = b"again"
            found = self._found(report)
            assert found == wanted, (
                f"{rule}, and once space was free a row was committed and synced; but the next process finds"
                f" {_rows_short(found)}"
            )
            _assert_goes_on(report, found, "on a full disk")

    def _check_power_losses(self, role: str, origin: Origin) -> None:
        """Check that each power loss of `role` leaves rows that the contract allows, if it can be simulated here."""
        for report in self._reports(role, origin, "power_losses"):
            if "unchecked" in report:
                self.unchecked = f"Power losses, because {report['unchecked']}."
                return
            assert "error" not in report, f"the engine fails without any fault: {report}"
            when = f"a power loss after {report['after']}"
            found = report["found"]
            assert "rows" in found, f"{when} leaves a store that cannot be read: {found}"
            is_allowed = found["rows"] in report["allowed"]
            assert is_allowed, f"{when} loses durable commits: sync every file that they are in"

    def _activations(self, role: str) -> list[dict[str, Any]]:
        """Check that a crash at any step of a restore's `activate` leaves the old or the new store, and both occur.

        `role` names the child process that is killed at each step. Its reports, one per crash, are returned.
        """
        reports = []
        seen = set()
        for report in self._reports(role):
            reports.append(report)
            rows = self._after_crash(report)
            assert rows in (OLD, NEW), (
                "activate must leave the old store or the new one, whole, "
                f"but {_when(report)} there is neither: {rows}"
            )
            version, expected_generation = ("new", 2) if rows == NEW else ("old", 1)
            seen.add(version)
            generation = report["storage"]["generation"]
            assert generation == expected_generation, (
                f"the generation must say which store is valid, but {_when(report)} it is {generation}, with the"
                f" {version} rows"
            )

        assert seen == {"old", "new"}, (
            f"activate changes nothing on the disk: each of its crashes left the {seen} store"
        )
        return reports

    def _reports(self, role: str, origin: Origin = "fresh", module: str = "crashes") -> Iterator[dict[str, Any]]:
        """Run `role` of a `storage_child` module in a child process on a temporary folder, and yield its reports."""
        folder = quick_folder()
        try:
            with Child(role, msgspec.structs.replace(self.spec(folder), origin=origin), module=module) as child:
                while (report := child.receive()) is not None:
                    yield report
        finally:
            shutil.rmtree(folder)

    def _found(self, report: dict[str, Any]) -> Rows:
        """Return the rows that a writer found after a crash, according to the child process's `report`.

        With `shared_readers`, also check that a reader opened before that writer found the same rows.
        """
        assert not isinstance(report["where"], dict), f"the engine fails without a crash: {report['where']}"
        storage = report["storage"]
        reader = report["reader"]
        if report["where"] is None:
            assert "error" not in storage, f"the engine fails without a crash, on reopening: {storage}"

        assert "error" not in storage, f"a crash must leave a store that can be used, but {_when(report)}: {storage}"
        if "shared_readers" in self.capabilities():
            no_store_yet = reader.get("error") == "StorageError" and not storage["rows"]
            assert no_store_yet or reader.get("rows") == storage["rows"], (
                f"a reader must find what the next writer finds, also {_when(report)} and before that writer has run"
                f" its recovery, but it saw: {reader}"
            )

        return shown_rows(storage["rows"])

    def _after_crash(self, report: dict[str, Any]) -> Rows:
        """Return the rows found after a crash, and check that a later restore still works."""
        found = self._found(report)
        storage = report["storage"]
        assert shown_rows(storage["rows_then"]) == NEW, (
            f"a later activation must work, but {_when(report)} it did not"
        )
        assert storage["generation_then"] == storage["generation"] + 1, "activate must increment the generation"
        return found


def _for_each_origin(check: Callable[[Origin], None]) -> None:
    """Run a check on a fresh, a reopened and a restored store."""
    for origin in get_args(Origin):
        try:
            check(origin)
        except AssertionError as error:
            raise AssertionError(f"the storage contract is violated in a {origin} store: {error}") from error


def _when(report: dict[str, Any]) -> str:
    where = report["where"]
    return (
        f"after a crash just before {where}" if where else "without any crash, when the process had ended by itself,"
    )


def _assert_whole(found: Rows, when: str) -> None:
    known = [changed_rows(number) for number in range(len(changes()) + 1)]
    assert found in known, (
        f"commits must be atomic and survive in order, but {when} there is a mixture:"
        f" {_rows_short(found)}, where whole commits leave one of {[_rows_short(rows) for rows in known]}"
    )


def _assert_kept(there: int, committed: int, synced: int, at_risk: int | None, when: str) -> None:
    """Check that the number of surviving commits, `there`, covers all synced ones and all that were not at risk."""
    assert there >= synced, (
        f"sync must make durable what was committed before it: commit {synced} was synced, yet {when} only {there}"
        " are there"
    )
    assert at_risk is None or there >= committed - at_risk, (
        f"commits_at_risk is {at_risk}, but of {committed} commits {there} are there {when}; where only sync makes"
        " commits durable, it must be None"
    )


def _assert_goes_on(report: dict[str, Any], found: Rows, when: str) -> None:
    """Check that a store still keeps new commits after a crash or a full disk left it with the rows `found`.

    `report` comes from two child processes that then opened the store in turn and added one row each. The second
    process must find both rows. `when` describes the fault, for failure messages.
    """
    later = report["later"]
    rule = f"what is committed and synced {when} must be kept too"
    assert "error" not in later, f"{rule}, but the process after the next fails: {later}"
    wanted = {**found, "lease": {b"first": b"later"}}
    seen = shown_rows(later["rows"])
    assert seen == wanted, f"{rule}, but the process after the next finds {_rows_short(seen)}"
    wanted["lease"][b"second"] = b"later"
    seen = shown_rows(later["rows_then"])
    assert seen == wanted, f"{rule}, but closing and opening once more leaves {_rows_short(seen)}"


def _assert_rows(answer: dict[str, Any], what: str, wanted: Rows, rule: str) -> None:
    found = shown_rows(answer[what]) if what in answer else answer
    assert found == wanted, f"{rule}, but {what} it saw: {found}"


def _rows_short(rows: Rows) -> str:
    shown = (
        f"{table}/{key.decode()}={row.decode() if len(row) < 9 else f'{len(row)} bytes'}"
        for table, held in rows.items()
        for key, row in held.items()
    )
    return f"{{{', '.join(shown)}}}"
