"""Entries are applied once, in order and completely, whatever the sidecar does. Streams are installed completely or
not at all."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from plugins.consensus_sidecar_grpc.tests.one_node import OneNode
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import EntryKind, Member


@pytest.fixture
def place(tmp_path: Path) -> OneNode:
    return OneNode(tmp_path)


def test_repeated_entries_are_skipped(place: OneNode) -> None:
    """The sidecar sends each run again, from entry 1 on."""
    place.plan(apply="replay")

    async def scenario() -> None:
        async with place.running():
            for _ in range(5):
                await place.write()
            applied = place.applied()
            assert len(applied) == len(set(applied)) == 5
            indexes = [entry.index for entry in place.machine.handed]
            assert indexes == sorted(set(indexes))

    asyncio.run(scenario())


def test_entries_after_a_gap_are_refused(place: OneNode) -> None:
    """The node applies none of these entries, and reports its position. It also refuses entries from an earlier
    session."""
    place.plan(apply="gap")

    async def scenario() -> None:
        async with place.running():
            await place.write()
            await place.says("refused", 2)  # the sidecar's log lines arrive asynchronously
            codes = {(line["code"], line["details"].partition(":")[0]) for line in place.said("refused")}
            assert ("FAILED_PRECONDITION", "Raft log gap") in codes
            assert ("UNAUTHENTICATED", "wrong session id") in codes
            assert not place.said("got away with it")

    asyncio.run(scenario())


def test_entry_with_a_conflicting_term_is_refused(place: OneNode) -> None:
    """The entry at the node's position has another term than the one applied there."""
    place.plan(apply="history")

    async def scenario() -> None:
        async with place.running():
            for _ in range(2):  # the first attempt may be in the first run, when there is no position yet
                await place.write()
            assert (await place.says("refused"))["details"].endswith("they have diverged")
            assert not place.said("got away with it")

    asyncio.run(scenario())


def test_membership_entry_is_saved_as_the_state_machines_engine_state(place: OneNode) -> None:
    """Storage keeps it with the entry that brought it."""

    async def scenario() -> None:
        async with place.running():
            await place.write()
            kinds = [entry.kind for entry in place.machine.handed]
            assert kinds[:2] == [EntryKind.CONFIG, EntryKind.NOOP]
            assert place.machine.engine_state == place.machine.handed[0].data != b""

    asyncio.run(scenario())


def test_failed_node_acknowledges_no_entries(place: OneNode) -> None:
    """The sidecar gets an error and keeps trying."""

    async def scenario() -> None:
        async with place.running():
            await place.write()
            place.machine.fatal("the state contradicts itself")
            place.machine.apply = lambda _prev, _entries: None  # type: ignore[method-assign]
            await place.engine.submit(place.entry(), 60.0)
            line = await place.says("apply failed")
            assert (line["code"], line["details"].partition(";")[0]) == (
                "FAILED_PRECONDITION",
                "the node has failed and is stopping",
            )

    asyncio.run(scenario())


def test_exception_in_a_handler_stops_the_node(place: OneNode) -> None:
    """gRPC would swallow an exception raised in a call."""

    async def scenario() -> None:
        async with place.running():
            await place.write()

            def fail(*_what: Any) -> None:
                raise ZeroDivisionError

            place.machine.apply = fail  # type: ignore[method-assign]
            await place.engine.submit(place.entry(), 60.0)
            await place.until(lambda: place.machine.faults, "the node stops")
            assert "ZeroDivisionError" in place.machine.faults[0]

    asyncio.run(scenario())


def test_log_trim_syncs_storage_first(place: OneNode) -> None:
    """Storage becomes durable up to the index that the sidecar has applied."""

    async def scenario() -> None:
        async with place.running():
            at = await place.write()
            assert place.machine.durable.index == 0
            place.engine.trim(1)
            line = await place.says("durable")
            assert (line["trimmed"], line["index"]) == (1, at.index)
            assert place.machine.durable == at

    asyncio.run(scenario())


class TestStreams:
    """Streams of one node's store that are installed on another."""

    async def make(self, place: OneNode) -> Path:
        """Write a stream to a file, as the sidecar received it."""
        path = place.folder / "stream"
        async with place.running():
            for _ in range(3):
                await place.engine.submit(place.entry(200_000), 60.0)
            await place.write()
            place.plan(snapshot=str(path))
            place.engine.trim(1)
            line = await place.says("snapshot")
            assert line["announced"] == line["came"] > 600_000
            assert line["label"] == place.machine.applied.index
        return path

    def test_snapshot_round_trip_preserves_the_data(self, tmp_path: Path) -> None:
        """The stream has the announced length, and the other node then has the same data, durably."""
        source, target = OneNode(tmp_path / "source"), OneNode(tmp_path / "target")

        async def scenario() -> None:
            stream = await self.make(source)
            target.plan(restore=str(stream))
            async with target.running(bootstrap=False):
                line = await target.says("restored")
                assert line["index"] == line["durable"] == source.machine.applied.index
                assert target.applied() == source.applied()
                assert target.engine.status().figures["streams_installed"] == 1

        asyncio.run(scenario())

    @pytest.mark.parametrize(("how", "said"), [("cut", "cut"), ("short", "not restored")])
    @pytest.mark.long
    def test_interrupted_snapshot_leaves_the_store_unchanged(self, tmp_path: Path, how: str, said: str) -> None:
        """The sidecar may disconnect, or end the stream too early."""
        source, target = OneNode(tmp_path / "source"), OneNode(tmp_path / "target")

        async def scenario() -> None:
            stream = await self.make(source)
            target.plan(restore=str(stream), stream=how)
            async with target.running(bootstrap=False):
                line = await target.says(said)
                if how == "short":
                    assert line["code"] == "FAILED_PRECONDITION"
                    assert "was interrupted" in line["details"]
                assert (target.machine.applied.index, target.applied()) == (0, [])
                assert target.engine.status().figures["streams_installed"] == 0

        asyncio.run(scenario())


class TestChanges:
    """Outcomes of membership changes."""

    @pytest.mark.parametrize(
        ("answer", "error", "code"),
        [
            ({"outcome": 2, "reason": "no such", "code": "no_such_member"}, InvalidRequest, "no_such_member"),
            ({"outcome": 2, "reason": "another change is under way"}, Unavailable, "unavailable"),
            ({"outcome": 3, "reason": "the leader did not answer"}, OutcomeUnknown, "outcome_unknown"),
        ],
    )
    def test_each_membership_change_outcome_maps_to_its_error(
        self, place: OneNode, answer: dict[str, Any], error: type[Exception], code: str
    ) -> None:
        async def scenario() -> None:
            async with place.running():
                place.plan(change=answer)
                with pytest.raises(error, match=answer["reason"]) as raised:
                    await place.engine.remove_member("node2", 60.0)
                assert raised.value.code == code  # type: ignore[attr-defined]
                place.plan()
                await place.engine.add_member(Member("node2", "127.0.0.1:1"), 60.0)

        asyncio.run(scenario())

    @pytest.mark.long
    def test_sidecar_exit_makes_a_membership_change_outcome_unknown(self, place: OneNode) -> None:
        """The error advises listing the members to learn the outcome."""

        async def scenario() -> None:
            async with place.running():
                pid = place.said("started the sidecar")[-1]["pid"]
                os.kill(pid, signal.SIGSTOP)
                changing = asyncio.ensure_future(place.engine.remove_member("node2", 60.0))
                await asyncio.wait((changing,), timeout=0.05)
                os.kill(pid, signal.SIGKILL)
                with pytest.raises(OutcomeUnknown, match="list the members"):
                    await changing
                await place.says("started the sidecar", count=2)

        asyncio.run(scenario())
