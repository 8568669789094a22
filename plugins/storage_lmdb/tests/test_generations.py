"""The directory: what is in it, what a crash may leave there, and what is refused instead of guessed at."""

from __future__ import annotations

import json
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

import pytest
from raftkv_storage_lmdb.lmdb_storage import LmdbReader, LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

from raftkv_core.errors import StorageDamaged, StorageError
from raftkv_testing.storage import contents, fill

Opens = Callable[..., LmdbStorage]

ROWS = {"kv": {b"k": b"v"}}


@pytest.fixture
def filled(opens: Opens) -> None:
    """Return the directory of a closed store that contains ROWS."""
    storage = opens()
    fill(storage, ROWS)
    storage.close()


def _names(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()}


def test_files_are_accessible_only_to_their_owner(opens: Opens, directory: Path) -> None:
    """Only the owner can access folders and files."""
    fill(opens(reserve_bytes=1 << 20).begin_restore(), ROWS)
    for path in [directory, *directory.rglob("*")]:
        mode = stat.S_IMODE(path.stat().st_mode)
        if path.is_dir():
            assert mode == 0o700, f"{path} has mode {mode:o}"
        else:
            assert not mode & 0o133, f"{path} has mode {mode:o}"


def test_old_store_directory_is_removed_after_a_restore(opens: Opens, directory: Path) -> None:
    """After a switch, only the new store is in the directory, even while an old snapshot is still read."""
    storage = opens()
    fill(storage, ROWS)
    with storage.read() as old:
        storage.begin_restore().activate()
        assert _names(directory) == {"CURRENT", "generation-2"}
        assert contents(old) == ROWS
        assert storage.figures()["generations_retired"] == 1
    storage.maintain()
    assert storage.figures()["generations_retired"] == 0


@pytest.mark.usefixtures("filled")
def test_crash_leftovers_are_removed_on_open(opens: Opens, directory: Path) -> None:
    """The next opening removes unfinished stores, and generations that are not in CURRENT."""
    for name in ("unfinished", "generation-2", "generation-17"):
        shutil.copytree(directory / "generation-1", directory / name)
    (directory / "CURRENT.new").write_bytes(b"{")
    storage = opens()
    assert contents(storage) == ROWS
    storage.begin_restore().activate()
    assert storage.generation == 2
    assert _names(directory) == {"CURRENT", "generation-2"}


@pytest.mark.usefixtures("filled")
def test_store_opens_without_the_current_file_if_only_one_generation_directory_exists(
    opens: Opens, directory: Path
) -> None:
    """A single generation without CURRENT is used with its rows. Readers wait until the writer has confirmed it."""
    (directory / "CURRENT").unlink()
    with pytest.raises(StorageError):
        LmdbReader(directory, LmdbSettings())
    assert contents(opens()) == ROWS


@pytest.mark.usefixtures("filled")
def test_open_fails_without_the_current_file_if_several_generation_directories_exist(
    opens: Opens, directory: Path
) -> None:
    """The engine does not guess which store is valid, and removes nothing."""
    shutil.copytree(directory / "generation-1", directory / "generation-2")
    (directory / "CURRENT").unlink()
    with pytest.raises(StorageError, match="no CURRENT file to identify the valid one"):
        opens()
    assert _names(directory) == {"generation-1", "generation-2"}


@pytest.mark.usefixtures("filled")
@pytest.mark.parametrize(
    "current",
    [b"", b"generation-1\n", b'{"format":2,"engine":"0.9","generation":1}', b'{"format":1,"engine":"0.9"}'],
    ids=["empty", "no JSON", "newer format", "incomplete"],
)
def test_corrupt_current_file_is_refused(opens: Opens, directory: Path, current: bytes) -> None:
    """The error names the file, and nothing is removed."""
    (directory / "CURRENT").write_bytes(current)
    for opening in (opens, lambda: LmdbReader(directory, LmdbSettings())):
        with pytest.raises(StorageDamaged, match="CURRENT") as error:
            opening()
        assert error.value.exit_code == 3, "as other damaged data: a supervisor does not try it again"
    assert "generation-1" in _names(directory)


@pytest.mark.usefixtures("filled")
def test_only_the_first_sync_after_open_forces_an_lmdb_commit(opens: Opens) -> None:
    """Data that an earlier process failed to sync looks synced, and only another commit writes it to the disk."""
    storage = opens()
    commits = storage.figures()["commits"]
    for _ in range(2):
        storage.sync()
        assert storage.figures()["commits"] == commits + 1
    assert contents(storage) == ROWS


@pytest.mark.usefixtures("filled")
def test_a_missing_store_is_refused(opens: Opens, directory: Path) -> None:
    """A CURRENT without its store is reported as damage, not as an empty store."""
    shutil.rmtree(directory / "generation-1")
    with pytest.raises(StorageError):
        opens()
    with pytest.raises(StorageError, match=r"damaged|missing"):
        LmdbReader(directory, LmdbSettings())


@pytest.mark.usefixtures("filled")
@pytest.mark.parametrize("name", ["data.mdb", "lock.mdb"])
def test_reader_does_not_create_missing_files(directory: Path, name: str) -> None:
    """LMDB would create the file, but a reader must not."""
    missing = directory / "generation-1" / name
    missing.unlink()
    with pytest.raises(StorageError, match=name):
        LmdbReader(directory, LmdbSettings())
    assert not missing.exists()


@pytest.mark.usefixtures("filled")
def test_store_created_by_a_different_lmdb_version_is_refused(opens: Opens, directory: Path) -> None:
    """A store only works with the LMDB version that created it. The error names both versions."""
    for opening in (opens, lambda **settings: LmdbReader(directory, LmdbSettings(**settings))):
        with pytest.raises(StorageError, match=r"'0\.9'.*'1\.0'"):
            opening(engine="1.0")
    assert json.loads((directory / "CURRENT").read_bytes())["engine"] == "0.9"
    assert contents(opens()) == ROWS


@pytest.mark.usefixtures("filled")
def test_overwritten_data_file_is_refused(opens: Opens, directory: Path) -> None:
    """Opening a store detects overwritten pages at its beginning."""
    data = directory / "generation-1" / "data.mdb"
    with data.open("r+b") as file:
        file.write(bytes(8192))
    with pytest.raises(StorageError):
        opens()
