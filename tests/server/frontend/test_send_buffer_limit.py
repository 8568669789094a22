"""The common limit on unread answers."""

from __future__ import annotations

from random import Random
from unittest.mock import Mock

import pytest

from raftkv_server.frontend import send_buffer_limit
from raftkv_server.frontend.flow_control import Output
from raftkv_server.frontend.send_buffer_limit import Account, Backlog, UnreadBudget


def connect(limit: UnreadBudget, dropped: list[Backlog]) -> Backlog:
    def drop(_reason: str) -> None:
        dropped.append(backlog)
        backlog.clear()

    backlog = Backlog(Account(limit, drop))
    return backlog


def test_each_client_receives_its_own_bytes_when_send_buffers_are_shared() -> None:
    """Answers with the same ending are added and taken at random; in the end no memory is held."""
    chance, limit, dropped = Random(1), UnreadBudget(4 << 20), []
    ending = chance.randbytes(200_000)
    expected = {connect(limit, dropped): bytearray() for _ in range(8)}
    for _ in range(2_000):
        backlog, rest = chance.choice([*expected.items()])
        if not rest or chance.random() < 0.3:
            answer = chance.randbytes(9) + ending[chance.randrange(len(ending)) :]
            backlog.add(answer)
            rest += answer
        else:
            taken = backlog.take(chance.randrange(1, 30_000))
            assert taken == rest[: len(taken)]
            del rest[: len(taken)]
    assert sum(map(len, expected.values())) > 4 * limit.bytes_max
    for backlog in expected:
        backlog.clear()
    assert (dropped, limit.held_bytes, limit.behind) == ([], 0, set())


def test_send_buffer_limit_drops_a_stalled_client_rather_than_a_reading_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds although the one that reads has more to read."""
    chance, limit, dropped = Random(1), UnreadBudget(1 << 20), []
    stalled, reading = connect(limit, dropped), connect(limit, dropped)
    monkeypatch.setattr(send_buffer_limit, "monotonic", lambda: 100.0)
    stalled.add(chance.randbytes(200_000))
    reading.add(chance.randbytes(700_000))
    monkeypatch.setattr(send_buffer_limit, "monotonic", lambda: 102.0)
    reading.take(1_000)
    reading.add(chance.randbytes(200_000))
    assert (dropped, limit.held_bytes) == ([stalled], 899_000)


def test_only_a_limited_number_of_connections_get_large_buffers() -> None:
    """Only 1,000 connections get a large buffer, and a closed connection passes its own on."""
    budget, sizes = UnreadBudget(1 << 20), []
    transport = Mock(set_write_buffer_limits=sizes.append)
    outputs = [Output(transport, budget, print) for _ in range(1_002)]
    outputs[0].discard()
    Output(transport, budget, print)
    assert sizes == [64 << 10] * 1_000 + [4 << 10, 4 << 10, 64 << 10]
