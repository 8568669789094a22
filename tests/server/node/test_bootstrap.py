"""The node calls `Consensus.bootstrap` only on a log that is not in use, whatever its store holds."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import cached_property

import pytest
from raftkv_consensus_solo.solo_consensus import SoloConsensus

from raftkv_core import commands


class Crash(Exception):
    """Ends the start of a node."""


@pytest.fixture
def bootstraps(monkeypatch):
    """The log's term at each call of `bootstrap`."""
    terms, bootstrap = [], SoloConsensus.bootstrap

    async def record(engine, members, base):
        terms.append(engine._log.term)
        await bootstrap(engine, members, base)

    monkeypatch.setattr(SoloConsensus, "bootstrap", record)
    return terms


def open_log_at_first_use(monkeypatch):
    """Make `solo` behave like an engine that does not call `open_log` in its constructor."""
    construct = SoloConsensus.__init__

    def construct_without_log(engine, context, settings):
        construct(engine, replace(context, open_log=lambda: None), settings)
        engine._context = context
        del engine._log

    log = cached_property(lambda engine: engine._context.open_log())
    log.__set_name__(SoloConsensus, "_log")
    monkeypatch.setattr(SoloConsensus, "_log", log, raising=False)
    monkeypatch.setattr(SoloConsensus, "__init__", construct_without_log)


@pytest.mark.parametrize("opens_log_late", [False, True], ids=["log opened at once", "log opened at first use"])
def test_bootstrap_is_not_repeated_after_a_kill_that_leaves_the_store_empty(
    run, start_node, bootstraps, monkeypatch, opens_log_late
):
    """The memory engine restarts empty, and gets its data from the log."""
    if opens_log_late:
        open_log_at_first_use(monkeypatch)

    async def work():
        async with start_node(crash=True) as node:
            await node.store.propose(commands.put(b"key", b"value"))
        async with start_node() as node:
            record, _info = await node.store.get(b"key")
            assert record.value == b"value"

    run(work())
    assert bootstraps == [0]


@pytest.mark.parametrize(("term", "expected"), [(1, [0, 1]), (2, [0])], ids=["in bootstrap", "in the first election"])
def test_bootstrap_is_repeated_only_if_it_may_have_been_interrupted(
    run, start_node, bootstraps, monkeypatch, term, expected
):
    """An engine may set the first term before it writes its first entry. A later term shows that it has started."""

    async def crash(engine, _machine):
        engine._log.set_state(term, "node1")
        await engine._log.wait_flushed()
        raise Crash

    async def work():
        with monkeypatch.context() as patch, suppress(Crash):
            patch.setattr(SoloConsensus, "start", crash)
            async with start_node():
                pytest.fail("the node has started")
        async with start_node() as node:
            assert node.ready

    run(work())
    assert bootstraps == expected
