"""Generations: a directory has one valid store, old ones stay while they are read, and nothing is guessed."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv_core import system
from raftkv_core.errors import StorageError
from raftkv_core.generations import Generations, HeldGeneration


def opened(directory: Path, content: str = "first", engine: str = "1") -> Generations:
    """Open an engine whose store is one file. A new store gets `content`."""
    generations = Generations(directory, name="mine", engine=engine)
    generations.open(lambda folder: _write(folder, content))
    return generations


def replaced(generations: Generations, content: str) -> None:
    _write(generations.begin(), content)
    generations.finish()
    generations.switch()


def held(directory: Path, engine: str = "1") -> HeldGeneration:
    return HeldGeneration(directory, name="mine", engine=engine)


def _write(folder: Path, content: str) -> None:
    (folder / "data").write_text(content)


def _names(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()}


def test_first_open_creates_the_store_and_the_second_reuses_it(tmp_path: Path) -> None:
    """The first opening creates it, the second finds it."""
    assert opened(tmp_path / "new").number == 1
    again = Generations(tmp_path / "new", name="mine", engine="1")
    assert (again.open(lambda _folder: pytest.fail("made twice")) / "data").read_text() == "first"


def test_old_store_directory_is_not_deleted_while_a_reader_has_it_open(tmp_path: Path) -> None:
    """A reader's folder outlives later stores, and the first `tidy` after the reader has closed removes it."""
    generations = opened(tmp_path)
    reader = held(tmp_path)
    for content in ("second", "third"):
        replaced(generations, content)
        generations.tidy()
    assert (reader.folder / "data").read_text() == "first"
    assert _names(tmp_path) == {"CURRENT", "generation-1", "generation-3"}
    assert (held(tmp_path).folder / "data").read_text() == "third"
    for _twice in range(2):
        reader.close()
    generations.tidy()
    assert _names(tmp_path) == {"CURRENT", "generation-3"}


def test_old_store_directory_is_deleted_including_files_written_at_close(tmp_path: Path) -> None:
    """The writer's own hold keeps the folder, and files that were created late are removed with it."""
    generations = opened(tmp_path)
    own = held(tmp_path)
    replaced(generations, "second")
    generations.tidy()
    (own.folder / "flushed at close").write_text("rows")
    own.close()
    generations.tidy()
    assert _names(tmp_path) == {"CURRENT", "generation-2"}


def test_reader_gets_the_new_store_if_the_store_is_replaced_while_it_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the store is replaced between reading CURRENT and taking the hold, the reader holds the new one."""
    from raftkv_core import generations as module

    generations = opened(tmp_path)
    looks = iter([lambda: None, lambda: replaced(generations, "second"), generations.tidy])

    def at_this_moment(folder: Path, flags: int) -> int:
        next(looks, lambda: None)()
        descriptor = system.open_file(folder, flags)
        next(looks, lambda: None)()
        return descriptor

    monkeypatch.setattr(module, "system", SimpleNamespace(open_file=at_this_moment, lock=system.lock))
    assert (held(tmp_path).folder / "data").read_text() == "second"


@pytest.mark.parametrize("opening", [opened, held], ids=["the writer", "a reader"])
def test_store_of_another_engine_is_refused(opening: Callable[..., object], tmp_path: Path) -> None:
    """The message names both, and nothing is removed."""
    opened(tmp_path)
    with pytest.raises(
        StorageError, match=r"by engine '1', but this one is '2': restore the previous \[storage.mine\]"
    ):
        opening(tmp_path, engine="2")
    assert _names(tmp_path) == {"CURRENT", "generation-1"}


@pytest.mark.parametrize("opening", [opened, held], ids=["the writer", "a reader"])
def test_missing_current_store_directory_is_reported_as_corruption(
    opening: Callable[..., object], tmp_path: Path
) -> None:
    """A CURRENT without its store is neither a new directory nor a reason to remove others."""
    opened(tmp_path)
    (tmp_path / "generation-1").rename(tmp_path / "generation-7")
    with pytest.raises(StorageError, match="generation-1 is missing: the store is damaged"):
        opening(tmp_path)
    assert _names(tmp_path) == {"CURRENT", "generation-7"}


def test_reader_without_a_store_is_told_to_start_the_node(tmp_path: Path) -> None:
    """Before a store exists, the error tells the reader to start the node first."""
    with pytest.raises(StorageError, match="start its node first"):
        held(tmp_path / "nothing")


def test_new_store_is_durable_before_it_becomes_current(tmp_path, syncs):
    """After a power loss, CURRENT names a complete store."""
    generations = opened(tmp_path)
    syncs.take()
    replaced(generations, "second")
    assert syncs.take() == [
        "mkdir unfinished",
        "write unfinished/data",
        "sync unfinished/data",
        "sync unfinished",
        "rename unfinished generation-2",
        "sync .",
        "write CURRENT.new",
        "sync CURRENT.new",
        "rename CURRENT.new CURRENT",
        "sync .",
    ]


FIRST_READS_IN_TWO_THREADS = """
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from raftkv_core.generations import HeldGeneration

other_thread = ThreadPoolExecutor(1)
interruptions = 0

def read():
    HeldGeneration(Path(sys.argv[1]), name="mine", engine="1").close()

def read_in_other_thread(frame, event, _argument):
    global interruptions
    if interruptions or frame.f_globals["__name__"].startswith("msgspec"):
        interruptions += 1
        other_thread.submit(read).result()

sys.setprofile(read_in_other_thread)
read()
sys.setprofile(None)
assert interruptions, "msgspec ran no Python code"
"""


def test_first_readers_of_a_process_may_run_in_two_threads(tmp_path: Path) -> None:
    """Two threads can open a store at once, even if the process has not opened one before.

    msgspec inspects a type when it first decodes it, and the program switches threads at every call from then on.
    """
    opened(tmp_path)
    subprocess.run([sys.executable, "-c", FIRST_READS_IN_TWO_THREADS, tmp_path], check=True, timeout=120)
