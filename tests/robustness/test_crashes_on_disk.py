"""Kills at every step that changes a data directory outside of log and storage, which have their own tests."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from raftkv_core.config import Config
from raftkv_core.errors import DataDirectoryError
from raftkv_core.registry import Registry
from raftkv_server.node.storage.backup import restore
from tests.integration.recovering import check_node, do_recover, fill, make_config, restore_from_solo

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize(
        ("engine", "storage"),
        [
            ("pysyncobj", "memory"),
            ("sidecar", "lmdb"),
        ],
    ),
]


@pytest.fixture
def config(tmp_path: Path, engine: str, storage: str) -> Config:
    return make_config(tmp_path / "data", engine, storage)


def kills(config: Config, work: Callable[[], object]) -> Iterator[None]:
    """Run `work`. Then, for each of its syncs, renames and removals, put back the directory as a kill before that
    step would leave it, and yield."""
    data = Path(config.node.data_dir)
    copies: list[tuple[set[str], Path]] = []

    def step(call: Callable[..., None], *arguments: object, **options: object) -> None:
        names = {f"{folder}/{name}" for folder, below, files in os.walk(data) for name in below + files}
        if names and (not copies or names != copies[-1][0]):
            copy = data.with_name(f"kill{len(copies)}")
            copies.append((names, copy))
            # Other threads may remove a file meanwhile.
            while subprocess.run(["cp", "-a", "--sparse=always", data, copy], check=False).returncode:
                subprocess.run(["rm", "-rf", copy], check=True)
        call(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "rename", "replace", "unlink", "rmdir"):
            patch.setattr(os, name, partial(step, getattr(os, name)))
        work()
    assert len(copies) > 3
    for names, copy in copies:
        print("killed with", sorted(os.path.relpath(name, data) for name in names))
        subprocess.run(["rm", "-rf", data], check=True)
        copy.rename(data)
        yield


def test_a_node_starts_after_a_kill_in_its_first_start_or_stop(config: Config) -> None:
    """Half a directory, or half a snapshot file, is never taken for damage."""
    for _ in kills(config, lambda: asyncio.run(fill(config))):
        assert asyncio.run(fill(config))["ready"]


def test_killed_restore_is_complete_or_can_be_repeated(config: Config, tmp_path: Path) -> None:
    """The node then has all keys of the backup."""
    for _ in kills(config, lambda: restore_from_solo(tmp_path, config)):
        with suppress(DataDirectoryError):  # "holds data": then the check below shows that it was done
            restore(config, Registry.discover(), tmp_path / "backup", lambda _done, _all: None)
        asyncio.run(check_node(config))


def test_a_killed_recovery_can_be_repeated(config: Config) -> None:
    """The node then has all keys, also those that were only in its log."""
    asyncio.run(fill(config, in_order=False))
    for _ in kills(config, lambda: do_recover(config, [])):
        do_recover(config, [])
        asyncio.run(check_node(config))
