"""`raftkv recover` works with a log that is not the core's: it applies the entries, and can finish after a crash."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from raftkv_consensus_sidecar_grpc.sidecar_consensus import SidecarConsensus

from raftkv_core.errors import DataDirectoryError
from raftkv_core.interfaces.consensus import Entry, Position, SurvivingLog
from raftkv_server.cli.offline.recovery import Survivor
from raftkv_server.fsm.snapshots.new_epoch import REVISIONS_SKIPPED
from tests.integration.recovering import check_node, do_recover, fill, join, make_config, restore_from_solo


def test_recovery_replays_the_log_and_starts_a_new_epoch(tmp_path: Path) -> None:
    """Storage has nothing durable, so every key comes from the log."""
    config = make_config(tmp_path / "data", "sidecar")
    before = asyncio.run(fill(config, in_order=False))
    asked: list[Survivor] = []
    made = do_recover(config, asked)
    assert made is not None
    assert asked[0].applied == 0 < asked[0].last.index
    assert (made.applied, made.keys) == (made.last.index, 20)
    after = asyncio.run(check_node(config))
    assert after["revision"] > before["revision"] + REVISIONS_SKIPPED
    assert after["cluster_id"] == before["cluster_id"]
    assert after["history_id"] != before["history_id"]
    assert [each["node_id"] for each in after["members"]] == ["node1"]


@pytest.mark.long
def test_interrupted_recovery_can_be_finished(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The crash happens in the last step, which is the engine's."""
    config = make_config(tmp_path / "data", "sidecar")
    asyncio.run(fill(config, in_order=False))

    def power_loss(*_arguments: Any) -> Any:
        raise SystemExit

    with monkeypatch.context() as patch:
        patch.setattr(SidecarConsensus, "bootstrap", power_loss)
        with pytest.raises(SystemExit):
            do_recover(config, [])
    asked: list[Survivor] = []
    assert do_recover(config, asked) is None
    assert asked == []
    assert asyncio.run(check_node(config))["revision"] > REVISIONS_SKIPPED


@pytest.mark.long
def test_recovery_is_refused_if_entries_are_missing_between_the_store_and_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever the engine reports, the entries in between would be lost unnoticed."""
    config = make_config(tmp_path / "data", "sidecar")
    asyncio.run(fill(config))
    surviving_log = SidecarConsensus.surviving_log

    async def nothing(_from_index: int) -> AsyncIterator[Sequence[Entry]]:
        for run in ():
            yield run

    async def later(engine: SidecarConsensus) -> SurvivingLog:
        log = await surviving_log(engine)
        assert log is not None
        return replace(log, last=Position(log.last.index + 10, log.last.term), read=nothing)

    with monkeypatch.context() as patch:
        patch.setattr(SidecarConsensus, "surviving_log", later)
        with pytest.raises(DataDirectoryError, match="an older copy than the log, so recover another node"):
            do_recover(config, [])
    asyncio.run(check_node(config))


def test_recovery_refuses_an_empty_data_directory(tmp_path: Path) -> None:
    """An empty directory has no data to start a cluster from."""
    with pytest.raises(DataDirectoryError, match="nothing to recover"):
        do_recover(make_config(tmp_path / "data", "sidecar"), [])


@pytest.mark.long
def test_empty_nodes_join_a_recovered_or_restored_cluster(tmp_path: Path) -> None:
    """Both a recovered node and one with the backup of a single node can be the first member of a growing cluster."""
    recovered, restored = (make_config(tmp_path / name, "sidecar") for name in ("recovered", "restored"))
    asyncio.run(fill(recovered))
    assert do_recover(recovered, []) is not None
    restore_from_solo(tmp_path, restored)
    for number, config in enumerate((recovered, restored)):
        asyncio.run(join(config, make_config(tmp_path / f"newcomer{number}", "sidecar", node_id="node2")))
