"""A member that receives a copy of the store: its progress, and the room on its disk."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv_core.errors import StorageFull, StreamInvalid
from raftkv_server.fsm.snapshots.snapshot import HEAD
from raftkv_server.node.storage.incoming_snapshot_monitor import ARRIVING_S, REFUSAL_S, IncomingSnapshotMonitor

Run = Callable[[Coroutine[Any, Any, Any]], Any]
MIB = 1 << 20
LOW = 100 * MIB


class Member:
    """Receives copies of 800 MiB, 8 MiB a second. Each byte takes `factor` bytes on its disk."""

    def __init__(self, free_bytes: int, factor: float = 1.0) -> None:
        self.disk_bytes, self.factor = free_bytes, factor
        self.used = self.most_used = 0
        self.now, self.logger = 0.0, Mock()
        self.reasons: list[str] = []
        self.meanwhile: list[tuple[str, str]] = []
        self.incoming = IncomingSnapshotMonitor(
            "node3",
            low_bytes=LOW,
            free=lambda: self.disk_bytes - self.used,
            used=lambda: self.used,
            now=lambda: self.now,
            logger=self.logger,
        )

    async def receive(self, *, breaks: bool = False) -> None:
        async def chunks() -> AsyncIterator[bytes]:
            head = HEAD.pack(b"RAFTKVST", 1, 0, bytes(16), bytes(16), 1, 1, 1, 0, 800 * MIB)
            yield head[:10]
            yield head[10:]
            chunk = bytes(8 * MIB)
            for _ in range(100):
                self.now += 1
                yield chunk
            if breaks:
                raise StreamInvalid("the snapshot transfer was interrupted")

        self.most_used = 0
        try:
            async for chunk in self.incoming.follow(chunks()):
                self.most_used = self.used = self.used + int(self.factor * len(chunk))
                self.reasons.append(self.incoming.reason())
                self.meanwhile = self.findings()
        except Exception as error:
            self.incoming.end(error)
            raise
        else:
            self.incoming.end()
        finally:
            self.used = 0

    def findings(self, store_bytes: int = 0) -> list[tuple[str, str]]:
        return [(each.severity, each.summary) for each in self.incoming.findings(store_bytes)]


def test_snapshot_transfer_reports_bytes_rate_and_time_left(run: Run) -> None:
    """Afterwards there is nothing to show."""
    member = Member(2_000 * MIB)
    run(member.receive())
    assert member.reasons[50] == "receiving a snapshot: 400 of 800 MiB, 8.0 MiB/s, 49 s left"
    assert (member.incoming.status(), member.incoming.reason(), member.findings(800 * MIB)) == (None, "", [])


def test_stalled_snapshot_does_not_count_as_arriving(run: Run) -> None:
    member = Member(2_000 * MIB)

    async def chunks() -> AsyncIterator[bytes]:
        assert not member.incoming.is_arriving
        yield HEAD.pack(b"RAFTKVST", 1, 0, bytes(16), bytes(16), 1, 1, 1, 0, 800 * MIB)
        member.now += ARRIVING_S
        assert not member.incoming.is_arriving
        yield bytes(MIB)

    async def receive() -> list[bool]:
        return [member.incoming.is_arriving async for _chunk in member.incoming.follow(chunks())]

    assert run(receive()) == [True, True]


def test_snapshot_is_refused_up_front_if_its_declared_size_exceeds_free_space(run: Run) -> None:
    """The member reports once how much space it lacks, and accepts the next snapshot when it has that much."""
    member, lacking = Member(900 * MIB), 109 * MIB
    for _ in range(3):
        with pytest.raises(StorageFull, match=f"lacks {lacking:,} bytes"):
            run(member.receive())
        assert member.most_used == 0
    assert member.logger.warning.call_count == 1
    assert [severity for severity, _summary in member.findings()] == ["critical"]
    assert f"lacks {lacking:,} bytes" in member.incoming.reason()
    member.disk_bytes += lacking
    run(member.receive())
    assert member.findings() == []


def test_oversized_snapshot_is_aborted_before_space_runs_low(run: Run) -> None:
    """It is refused on the way, and the next one by its header."""
    member = Member(1_200 * MIB, factor=2.0)
    with pytest.raises(StorageFull):
        run(member.receive())
    assert 0 < member.most_used < member.disk_bytes - LOW
    with pytest.raises(StorageFull):
        run(member.receive())
    assert member.most_used == 0
    member.now += REFUSAL_S
    assert member.findings() == []


def test_repeated_snapshot_failures_are_reported_as_a_health_finding(run: Run) -> None:
    """The finding lasts through the next transfer, however long, and clears when one succeeds or none follows."""
    member = Member(2_000 * MIB)
    twice = [
        (
            "warning",
            "2 snapshot transfers to the node have failed in a row; the last: the snapshot transfer was interrupted",
        )
    ]

    def fail() -> list[tuple[str, str]]:
        with pytest.raises(StreamInvalid):
            run(member.receive(breaks=True))
        return member.findings()

    assert [fail(), fail()] == [[], twice]
    run(member.receive())
    assert (member.meanwhile, member.findings()) == (twice, [])
    assert [fail(), fail()] == [[], twice]
    member.now += REFUSAL_S
    assert member.findings() == fail() == []


def test_doctor_warns_if_a_snapshot_would_not_fit() -> None:
    """A node without other members needs none."""
    member = Member(500 * MIB)
    assert member.findings(300 * MIB) == member.findings(0) == []
    [(severity, summary)] = member.findings(700 * MIB)
    assert severity == "warning"
    assert "lacks about 300 MiB to receive a snapshot" in summary
