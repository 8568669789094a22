"""Atomic replacement of a storage engine's files. Each version of the store is a numbered directory: a generation.

    CURRENT            one line of JSON: the valid generation, and the engine that wrote its files
    generation-3/      the engine's own files
    unfinished/        a store that is being created; it has no readers

The writer:

    self.generations = Generations(directory, name="mine", engine="1")
    folder = self.generations.open(create)              # the valid store; create(folder) creates the first one
    ...
    folder = self.generations.begin()                   # begin_restore: an empty folder; discard() removes it
    ...
    folder = self.generations.finish()                  # activate: syncs the new store and names its folder;
    live = open_my_files(folder)                        # the old store is still valid,
    self.generations.switch()                           # and from here on the new one
    self.generations.tidy()                             # removes the old one once no reader uses it

A reader in another process:

    self.held = HeldGeneration(directory, name="mine", engine="1")    # `.folder` stays until `.close()`

An engine may create files as long as a store is open, and when it closes it; RocksDB does. It must close a new store
before `finish` and `discard`. Its writer also takes a `HeldGeneration` after `open` and each `switch`, and closes
that after the store itself. Otherwise `tidy` removes the folder of an old store that snapshots keep open.

Each step is synced before the next one. So after a crash

- `unfinished/` can be removed;
- generations that CURRENT does not name can be removed: the old one, or one that was about to become valid;
- a single generation without CURRENT is a new store whose CURRENT was not written yet, and gets one. Nothing else
  removes CURRENT, so several generations without it are an error.

Only the writer removes files, in its single thread. All calls raise StorageError, or StorageFull if there is no
space.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal

import msgspec

from raftkv_core import system
from raftkv_core._util.files import free_bytes, sync, write_file
from raftkv_core.errors import StorageDamaged, StorageError, StorageFull

__all__ = ["Current", "Generations", "HeldGeneration", "OtherEngine", "free_bytes", "os_errors"]

_CURRENT: Final = "CURRENT"
_UNFINISHED: Final = "unfinished"
_RETIRED: Final = "retired"
_FOLDERS: Final = re.compile(r"generation-([1-9][0-9]*)")
_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)


class Current(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file CURRENT, which records the number of the store directory (generation) in use.

    `engine` is the storage engine's own name for its file format.
    """

    format: Literal[1] = 1
    engine: str
    generation: int


class OtherEngine(StorageDamaged):
    """The store is intact, but the configured storage engine cannot read its format. No repair is attempted."""


@contextmanager
def os_errors(name: str, operation: str) -> Iterator[None]:
    """Convert OSError to StorageFull or StorageError. `name` (the engine) and `operation` go into the message."""
    try:
        yield
    except OSError as error:
        if error.errno in _NO_SPACE:
            raise StorageFull(f"{name}: {operation}: the file system is full; free space on it") from error
        raise StorageError(f"{name}: {operation} failed: {error}") from error


class Generations:
    """Creates, activates and removes the numbered store directories (generations) in the writer process.

    Every method is crash-safe at any step, and none touches the current store's files.
    """

    number = 0
    """The number of the current generation, for `Storage.generation`."""

    def __init__(self, directory: Path, *, name: str, engine: str) -> None:
        """Manage the store directories under `directory`. Touches no file yet.

        `name` is the storage engine's name, for error messages. `engine` names the file format; a store in another
        format is rejected.
        """
        self._directory = directory
        self._name = name
        self._engine = engine

    def open(self, create: Callable[[Path], None]) -> Path:
        """Return the directory of the store that the file CURRENT names, after cleaning up what a crash has left.

        If there is no store yet, call `create` with a new directory to initialize.
        """
        with os_errors(self._name, f"opening {self._directory}"):
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            current = _read_current(self._directory, self._name)
            if current is None:
                self._set_up_first_generation(create)
            else:
                _check_engine(current, self._directory, self._name, self._engine)
                self.number = current.generation

            folder = _folder(self._directory, self.number)
            if not folder.is_dir():
                raise _missing_store_error(folder, self._name)
            self._remove_leftovers()

        return folder

    def _set_up_first_generation(self, create: Callable[[Path], None]) -> None:
        """Create the first store, unless a crash left a complete one, and write the file CURRENT."""
        if not self._adopt_orphan():
            create(self.begin())
            self.finish()
        self.switch()

    def _remove_leftovers(self) -> None:
        """Remove half-written copies of CURRENT, an unfinished store, and replaced stores."""
        for unfinished in self._directory.glob(f"{_CURRENT}*.new"):
            unfinished.unlink()
        self.discard()
        self.tidy()

    def begin(self) -> Path:
        """Create an empty staging directory for a new store.

        Removes an older unfinished one, whose files must be closed.
        """
        with os_errors(self._name, "creating a new store"):
            self.discard()
            folder = self._directory / _UNFINISHED
            folder.mkdir(mode=0o700)
        return folder

    def discard(self) -> None:
        """Remove the staging directory that `begin` created. The store in it must be closed."""
        shutil.rmtree(self._directory / _UNFINISHED, ignore_errors=True)

    def finish(self) -> Path:
        """Sync the staging directory and rename it to the next generation. Its store must be complete and closed."""
        with os_errors(self._name, "finishing a new store"):
            unfinished = self._directory / _UNFINISHED
            for path in [*unfinished.rglob("*"), unfinished]:
                sync(path)
            folder = _folder(self._directory, self.number + 1)
            # A switch that failed before it wrote CURRENT may have left this directory.
            shutil.rmtree(folder, ignore_errors=True)
            unfinished.rename(folder)
            sync(self._directory)
        return folder

    def switch(self) -> None:
        """Make the store directory that `finish` created the live store, by durably updating the file CURRENT."""
        with os_errors(self._name, "switching to a new store"):
            current = Current(engine=self._engine, generation=self.number + 1)
            write_file(self._directory / _CURRENT, msgspec.json.encode(current) + b"\n")
        self.number += 1

    def tidy(self) -> None:
        """Remove the directories of replaced stores (old generations) that no reader has locked.

        Call this periodically.

        Open files in removed stores stay usable until they are closed, but no file can be created there.
        """
        with os_errors(self._name, "removing old stores"):
            shutil.rmtree(self._directory / _RETIRED, ignore_errors=True)
            for number in self._list_generations():
                if number != self.number:
                    self._retire(_folder(self._directory, number))

    def _retire(self, folder: Path) -> None:
        """Remove a generation's directory unless a reader has locked it.

        It is renamed first, so that a new reader finds all of it or nothing.
        """
        descriptor = system.open_file(folder, os.O_RDONLY)
        try:
            system.lock(descriptor)
            folder.rename(self._directory / _RETIRED)
        except BlockingIOError:
            return
        finally:
            os.close(descriptor)
        shutil.rmtree(self._directory / _RETIRED, ignore_errors=True)

    def _adopt_orphan(self) -> bool:
        """Return whether a crash left a generation without a CURRENT file; if so, prepare `switch` to adopt it."""
        found = self._list_generations()
        if len(found) > 1:
            raise StorageDamaged(
                f"{self._name}: {self._directory} holds {len(found)} store directories but no CURRENT file to "
                "identify the valid one: restore that file, or replace this node"
            )
        if found:
            self.number = found[0] - 1
        return bool(found)

    def _list_generations(self) -> list[int]:
        found = (_FOLDERS.fullmatch(path.name) for path in self._directory.iterdir())
        return sorted(int(match[1]) for match in found if match)


class HeldGeneration:
    """Pins the current store directory, so that `Generations.tidy` does not remove it before `close`.

    Any process may take this shared lock. The kernel releases it when the process exits, even if it is killed.
    """

    def __init__(self, directory: Path, *, name: str, engine: str) -> None:
        """Take a shared lock on the store directory that the file CURRENT names, so that it cannot be removed.

        Raises StorageError if there is no store yet, or if another engine wrote it. Creates nothing.
        """
        with os_errors(name, f"opening {directory}"):
            # A restore may replace the store between reading CURRENT and locking. Then try again with the new one.
            while True:
                current = _read_current(directory, name)
                if current is None:
                    raise StorageError(f"{name}: there is no store in {directory} yet: start its node first")

                _check_engine(current, directory, name, engine)
                self.number = current.generation
                self.folder = _folder(directory, self.number)
                try:
                    self._descriptor = system.open_file(self.folder, os.O_RDONLY)
                    system.lock(self._descriptor, shared=True)
                except FileNotFoundError as error:
                    was_replaced = _read_current(directory, name) != current
                    if was_replaced:
                        continue
                    raise _missing_store_error(self.folder, name) from error

                was_replaced = _read_current(directory, name) != current
                if not was_replaced:
                    return
                os.close(self._descriptor)

    def close(self) -> None:
        """Release the lock on the directory. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _folder(directory: Path, generation: int) -> Path:
    return directory / f"generation-{generation}"


def _read_current(directory: Path, name: str) -> Current | None:
    """Read the file CURRENT, which names the live store directory; return None if there is no store yet.

    Raises StorageError for a corrupt file.
    """
    path = directory / _CURRENT
    try:
        return msgspec.json.decode(path.read_bytes(), type=Current)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StorageDamaged(
            f"{name}: {path} is damaged or of a newer release ({error}): restore it, or replace this node"
        ) from error


def _check_engine(current: Current, directory: Path, name: str, engine: str) -> None:
    if current.engine != engine:
        raise OtherEngine(
            f"{name}: the store in {directory} was written by engine '{current.engine}', but this one is"
            f" '{engine}': restore the previous [storage.{name}] settings, or migrate to a new directory. If"
            f" {_CURRENT} is damaged instead, replace this node"
        )


def _missing_store_error(folder: Path, name: str) -> StorageDamaged:
    return StorageDamaged(f"{name}: {folder} is missing: the store is damaged; replace this node")
