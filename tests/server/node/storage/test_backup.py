"""The contents of a backup, and the revisions of a store that was restored from one."""

from __future__ import annotations

import asyncio
import signal
import time
from pathlib import Path
from unittest.mock import ANY

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core._util.files import saving
from raftkv_core.config import Config
from raftkv_core.errors import ConfigError, Unavailable
from raftkv_core.interfaces.consensus import Member
from raftkv_core.registry import Registry
from raftkv_server.fsm.snapshots.new_epoch import (
    REVISIONS_PER_S,
    SHORT_REVISIONS_PER_S,
    base_revision,
    begin_new_epoch,
)
from raftkv_server.fsm.storage.meta import read_meta
from raftkv_server.node.storage import restore_clock_check
from raftkv_server.node.storage.backup import backup, restore
from tests.integration.recovering import add, do_recover, make_config, running
from tests.support.commands import said_here

pytestmark = pytest.mark.timeout(120)

SHORT = 10**14
"""Lua writes numbers from here on with an exponent."""


def quiet(_done: int, _total: int) -> None:
    """Ignore progress."""


async def write(config: Config) -> int:
    """Put a key, and return its revision, which a lock would hand out as a token."""
    async with running(config) as node:
        return (await node.store.propose(commands.put(b"key", b"value"))).revision


def saved(folder: Path) -> Path:
    """Return the backup of a store with one key."""
    config, file = make_config(folder / "saved", "solo"), folder / "backup"

    async def save() -> None:
        async with running(config) as node:
            await node.store.propose(commands.put(b"key", b"value"))
            await backup(config, file, quiet)

    asyncio.run(save())
    return file


def test_backup_interrupted_by_sigterm_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`timeout` and systemd stop a backup with this signal."""

    def download(_url: str, _token: None, _ca: None, to: Path, *_more: object, **_options: bool) -> None:
        with saving(to):
            assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
            signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr("raftkv_server.cli.backup_download.download", download)
    with pytest.raises(SystemExit, match="143"):
        said_here("backup", tmp_path / "night", "--url", "http://127.0.0.1:1")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("replace", [True, False])
def test_concurrent_backups_to_one_path_leave_a_valid_file(tmp_path: Path, replace: bool) -> None:
    """Both write at the same time. Unless it may replace a file, the one that ends second fails."""
    config, file = make_config(tmp_path / "node", "solo"), tmp_path / "backups" / "night"
    file.parent.mkdir()

    async def save_twice() -> list[object]:
        async with running(config) as node:
            await node.store.propose(commands.put(b"key", bytes(1 << 20)))
            both = [backup(config, file, quiet, replace=replace) for _ in range(2)]
            return [*await asyncio.gather(*both, return_exceptions=True)]

    ends = sorted(type(end).__name__ for end in asyncio.run(save_twice()))
    assert ends == ["Backup", "Backup" if replace else "FileExistsError"]
    assert list(file.parent.iterdir()) == [file]
    assert restore(make_config(tmp_path / "new", "solo"), Registry.discover(), file, quiet).state.keys == 1


@pytest.mark.parametrize(
    "engine",
    ["pysyncobj", "sidecar"],
)
@pytest.mark.long
def test_partitioned_member_refuses_a_backup_unless_stale_is_allowed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, engine: str
) -> None:
    """A cut-off node may lack acknowledged writes. On request it makes a backup that says since when. While it
    reaches a majority, the backup has every acknowledged write."""
    config, other = (make_config(tmp_path / name, engine, node_id=name) for name in ("node1", "node2"))
    file = tmp_path / "backup"

    async def work() -> None:
        async with running(config) as node:
            adding = asyncio.ensure_future(add(node, Member("node2", other.node.raft_bind)))
            async with running(other):
                await adding
                for number in range(3):
                    written = await node.store.propose(commands.put(b"key", b"%d" % number))
                    header, label = await backup(other, file, quiet)
                    assert header.revision == written.revision, "the follower has what was acknowledged before"
                    assert label is not None
                    assert label.complete_s == label.made_s
            monkeypatch.setattr("raftkv_server.reads.backups.CONFIRM_WITHIN_S", 0.5)
            with pytest.raises(Unavailable, match=r"node1 may lack acknowledged writes.*--stale"):
                await backup(config, file, quiet)
            label = (await backup(config, file, quiet, stale=True)).label
            assert label is not None
            assert label.complete_s is not None
            assert label.complete_s <= label.made_s
            node.parts.reads.lag_monitor._complete_at = None  # as after a restart
            assert (await backup(config, file, quiet, stale=True)).label == (ANY, None)

    asyncio.run(work())


def test_restoring_a_backup_twice_reuses_no_fencing_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A clock that is behind is refused before anything is written. Giving the revision that the first store
    reached works, whatever the clock says."""
    file = saved(tmp_path)
    first, second = make_config(tmp_path / "first", "solo"), make_config(tmp_path / "second", "solo")
    restore(first, Registry.discover(), file, quiet)
    token = asyncio.run(write(first))
    with monkeypatch.context() as patch:
        patch.setattr(restore_clock_check.time, "time", lambda: 1_000_000_000)
        with pytest.raises(ConfigError, match=r"2001-09-09 .*--min-revision"):
            restore(second, Registry.discover(), file, quiet)
    assert not Path(second.node.data_dir).exists()
    ahead = token + 3_600 * REVISIONS_PER_S  # for this history the clock is an hour behind
    restore(second, Registry.discover(), file, quiet, min_revision=ahead)
    assert asyncio.run(write(second)) > ahead


@pytest.mark.long
def test_recovery_is_refused_if_the_system_clock_is_behind(tmp_path: Path) -> None:
    """The data was restored at a later clock time, so another recovery could reuse the same revisions."""
    solo, file = make_config(tmp_path / "solo", "solo"), tmp_path / "backup"

    async def save() -> None:
        async with running(solo):
            await backup(solo, file, quiet)

    asyncio.run(save())
    config = make_config(tmp_path / "data", "pysyncobj")
    ahead = int(time.time() + 3_600) * REVISIONS_PER_S
    restore(config, Registry.discover(), file, quiet, min_revision=ahead)
    reached = asyncio.run(write(config))
    with pytest.raises(ConfigError, match="--min-revision"):
        do_recover(config, [])
    assert asyncio.run(write(config)) == reached + 1
    assert do_recover(config, [], min_revision=2 * reached) is not None
    assert asyncio.run(write(config)) > 2 * reached


@pytest.mark.parametrize(
    "engine",
    ["pysyncobj", "sidecar"],
)
@pytest.mark.long
def test_short_revisions_option_keeps_revisions_increasing_across_restore_and_recovery(
    tmp_path: Path, engine: str
) -> None:
    """They follow the clock through a restore, a restart and a recovery. Without the option they become long, and
    then cannot be made short again."""
    config, began_s = make_config(tmp_path / "data", engine), int(time.time())
    restore(config, Registry.discover(), saved(tmp_path), quiet, short=True)
    restored = asyncio.run(write(config))
    assert began_s * SHORT_REVISIONS_PER_S < restored < SHORT
    do_recover(config, [], short=True)
    recovered = asyncio.run(write(config))
    assert restored + 1 < recovered < SHORT
    do_recover(config, [])
    long = asyncio.run(write(config))
    assert long > began_s * REVISIONS_PER_S
    with pytest.raises(ConfigError, match=rf"above {long}, .*Leave out --short-revisions"):
        do_recover(config, [], short=True)
    assert asyncio.run(write(config)) == long + 1


def test_restore_with_the_short_revisions_option_starts_above_min_revision(tmp_path: Path) -> None:
    """A minimum that is too high for short revisions is refused before anything is written."""
    config, file = make_config(tmp_path / "data", "solo"), saved(tmp_path)
    with pytest.raises(ConfigError, match=r"cannot stay below 10\^14"):
        restore(config, Registry.discover(), file, quiet, min_revision=SHORT - 1, short=True)
    assert not Path(config.node.data_dir).exists()
    restore(config, Registry.discover(), file, quiet, min_revision=8 * 10**13, short=True)
    assert 8 * 10**13 < asyncio.run(write(config)) < SHORT


def test_base_revision_grows_with_the_clock_but_stays_below_the_short_revision_limit(tmp_path: Path) -> None:
    """The same backup gives no token twice, and a clock that is centuries ahead leaves the revisions short."""
    with MemoryStorage(tmp_path, None).write() as txn:
        begin_new_epoch(txn, short=True)
        identity = read_meta(txn).identity
    first, second, last = (base_revision(7, identity, now_s) for now_s in (1.8e9, 1.8e9 + 60, 1e11))
    assert second - first == 60 * 16_384
    assert second < last <= SHORT - 10**13


def test_short_revisions_option_is_refused_if_the_revision_is_ahead_of_the_clock() -> None:
    """The cluster wrote faster than they allow for, so an earlier restore of this data may have got further."""
    ahead = int(time.time() + 3_600) * SHORT_REVISIONS_PER_S
    with pytest.raises(ConfigError, match="--min-revision"):
        restore_clock_check.check_revisions(ahead, min_revision=None, short=True)
    restore_clock_check.check_revisions(ahead, min_revision=None, short=False)
