"""Recovery of one node's data into a new cluster, and the state after a crash during that."""

from __future__ import annotations

import asyncio
import io
import sys
from pathlib import Path
from typing import Any

import pytest
from raftkv_consensus_pysyncobj.pysyncobj_consensus import PySyncObjConsensus

from raftkv_core.errors import ConfigError, DataDirectoryError, DirectoryLocked
from raftkv_core.registry import Registry
from raftkv_server.cli.offline import recovery
from raftkv_server.cli.offline.recovery import Survivor, recover
from raftkv_server.fsm.snapshots.new_epoch import REVISIONS_SKIPPED
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.simulation.context import recorded_logger
from tests.integration.recovering import check_node, do_recover, fill, join, make_config, restore_from_solo, running

pytestmark = pytest.mark.timeout(120)


@pytest.mark.parametrize("storage", [pytest.param("memory", marks=pytest.mark.long), "lmdb"])
def test_recovery_keeps_the_data_and_starts_a_new_epoch(tmp_path: Path, storage: str) -> None:
    """Every key is there, revisions continue far above the old ones, and cluster and node keep their ids. A second
    recovery does all of it again."""
    config = make_config(tmp_path / "data", "pysyncobj", storage)
    before = asyncio.run(fill(config))
    histories = {before["history_id"]}
    for times in (1, 2):
        asked: list[Survivor] = []
        made = do_recover(config, asked)
        assert made is not None
        assert asked[0].history_id in histories
        assert (made.keys, made.applied) == (before["figures"]["state"]["keys"], made.last.index)
        after = asyncio.run(check_node(config))
        assert after["compacted_revision"] > before["revision"]
        assert after["cluster_id"] == before["cluster_id"]
        assert [each["node_id"] for each in after["members"]] == ["node1"]
        histories.add(after["history_id"])
        assert len(histories) == times + 1
        before = after


@pytest.mark.parametrize("storage", [pytest.param("memory", marks=pytest.mark.long), "lmdb"])
@pytest.mark.parametrize(
    "crash", ["history", *(pytest.param(name, marks=pytest.mark.long) for name in ("folders", "cluster", "end"))]
)
@pytest.mark.long
def test_interrupted_recovery_can_be_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, storage: str, crash: str
) -> None:
    """No node starts with it, and the error names the remedy. Another recovery finishes without further questions."""
    config = make_config(tmp_path / "data", "pysyncobj", storage)
    asyncio.run(fill(config))

    def power_loss(*_arguments: Any, **_options: Any) -> Any:
        raise SystemExit

    where, name = {
        "history": (recovery, "_begin_epoch"),
        "folders": (DataDirectory, "clear_engine"),
        "cluster": (PySyncObjConsensus, "bootstrap"),
        "end": (DataDirectory, "end_recovery"),
    }[crash]
    with monkeypatch.context() as patch:
        patch.setattr(where, name, power_loss)
        with pytest.raises(SystemExit):
            do_recover(config, [])
    with pytest.raises(DataDirectoryError, match="raftkv recover"), DataDirectory.open(config, environ={}):
        pass
    asked: list[Survivor] = []
    assert do_recover(config, asked) is None
    assert asked == []
    assert asyncio.run(check_node(config))["revision"] > REVISIONS_SKIPPED


@pytest.mark.long
def test_declined_recovery_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an answer of "no", the history is unchanged. A terminal shows the progress of slow steps, but nothing
    during the question."""
    config = make_config(tmp_path / "data", "pysyncobj")
    before = asyncio.run(fill(config))

    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("sys.stderr", terminal)

    def refuse(found: Survivor) -> None:
        assert "reading the data" in terminal.getvalue()
        assert sys.stderr is terminal, "what renews itself would write over the question"
        assert found.revision == before["revision"]
        raise ConfigError("no")

    with pytest.raises(ConfigError, match="no"):
        recover(config, Registry.discover(), recorded_logger([]), refuse)
    assert asyncio.run(check_node(config))["history_id"] == before["history_id"]


def test_recovery_refuses_a_running_node_an_empty_directory_and_the_solo_engine(tmp_path: Path) -> None:
    """A running node, an empty directory and a single-node engine are refused, with an alternative."""
    config = make_config(tmp_path / "data", "pysyncobj")
    with pytest.raises(DataDirectoryError, match="nothing to recover"):
        do_recover(config, [])

    async def while_it_runs() -> None:
        async with running(config):
            with pytest.raises(DirectoryLocked, match="stop that process"):
                do_recover(config, [])

    asyncio.run(while_it_runs())
    with pytest.raises(ConfigError, match="no majority to lose"):
        do_recover(make_config(tmp_path / "solo", "solo"), [])


@pytest.mark.long
def test_empty_nodes_join_a_recovered_or_restored_cluster(tmp_path: Path) -> None:
    """Both a recovered node and one with the backup of a single node can be the first member of a growing cluster."""
    recovered, restored = (make_config(tmp_path / name, "pysyncobj") for name in ("recovered", "restored"))
    asyncio.run(fill(recovered))
    assert do_recover(recovered, []) is not None
    restore_from_solo(tmp_path, restored)
    for number, config in enumerate((recovered, restored)):
        asyncio.run(join(config, make_config(tmp_path / f"newcomer{number}", "pysyncobj", node_id="node2")))


def test_recovery_refuses_corrupt_data_unless_the_damage_is_accepted(tmp_path: Path) -> None:
    """The refusal changes nothing, and names the ways out."""
    config = make_config(tmp_path / "data", "pysyncobj", "lmdb")
    before = asyncio.run(fill(config))
    [file] = (tmp_path / "data/storage").glob("*/data.mdb")
    file.write_bytes(file.read_bytes().replace(b"value", b"valve"))

    asked: list[Survivor] = []
    with pytest.raises(DataDirectoryError, match=r"another surviving node.*backup.*salvage.*--accept-damage"):
        do_recover(config, asked)
    assert asked == []
    assert do_recover(config, asked, accept_damage=True) is not None
    assert asked[0].history_id == before["history_id"]


def test_recovery_of_a_diverged_node_needs_the_damage_to_be_accepted(tmp_path: Path) -> None:
    """The node then serves its data, and is no longer marked as faulty."""
    config = make_config(tmp_path / "data", "pysyncobj", "lmdb")
    asyncio.run(fill(config))
    (tmp_path / "data/faulty").write_text("its data differs")
    with pytest.raises(DataDirectoryError, match="its data differs"):
        do_recover(config, [])
    do_recover(config, [], accept_damage=True)
    asyncio.run(check_node(config))


@pytest.mark.parametrize(
    ("storage", "store_file"), [("memory", "streams/state.stream"), ("lmdb", "storage/*/data.mdb")]
)
def test_recovery_names_the_ways_out_if_the_store_cannot_be_opened(
    tmp_path: Path, storage: str, store_file: str
) -> None:
    """Accepting the damage cannot help then, so the error does not suggest it."""
    config = make_config(tmp_path / "data", "pysyncobj", storage)
    asyncio.run(fill(config))
    [file] = (tmp_path / "data").glob(store_file)
    file.write_bytes(b"\xff" * file.stat().st_size)

    with pytest.raises(DataDirectoryError, match=r"cannot be recovered.*another surviving node.*backup.*salvage`$"):
        do_recover(config, [], accept_damage=True)
