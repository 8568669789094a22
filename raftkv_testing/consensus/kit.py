"""Common parts of the consensus contract: creates members, runs them, and selects the tests.

Tests that need certain capabilities are marked `@needs("replicated")`. For an engine that does not claim them, the
test does not exist, instead of being skipped.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Final, TypeVar, get_args

import msgspec

from raftkv_core._util.schema import to_typed
from raftkv_core.hookspecs import ConsensusPlugin
from raftkv_core.interfaces.consensus import Consensus, ConsensusCapability, ConsensusContext, Position
from raftkv_testing.consensus.cluster import ClusterUnderTest
from raftkv_testing.consensus.recording_fsm import NOTHING
from raftkv_testing.real_consensus_context import RealNodes
from raftkv_testing.simulation.context import Simulation
from raftkv_testing.simulation.virtual import run_virtual

__all__ = ["ConsensusKit", "needs", "on_cluster", "unless"]

MEMBERS: Final = 3
"""Number of members when testing a replicated engine."""

REAL_LIMIT_S: Final = 110.0

Test = TypeVar("Test", bound=Callable[..., Any])
Work = Callable[[ClusterUnderTest], Awaitable[None]]


def needs(*capabilities: ConsensusCapability) -> Callable[[Test], Test]:
    """Mark a test to run only if the engine claims all of these capabilities under the tested settings."""

    def mark(test: Test) -> Test:
        test.needs_capabilities = frozenset(capabilities)  # type: ignore[attr-defined]
        return test

    return mark


def unless(capability: ConsensusCapability) -> Callable[[Test], Test]:
    """Mark a test to run only if the engine does not claim the capability."""

    def mark(test: Test) -> Test:
        test.unless_capability = capability  # type: ignore[attr-defined]
        return test

    return mark


def on_cluster(
    *, started: bool = True, seeds: int = 1, base: Position = NOTHING
) -> Callable[[Callable[[Any, ClusterUnderTest], Awaitable[None]]], Callable[[Any], None]]:
    """Turn a coroutine `(self, cluster)` into a test that runs on a new cluster for each seed.

    Outside the simulation, where seeds have no effect, a test runs one cluster. A fixture can therefore reset the
    state that an engine keeps in an external server.
    """

    def make(work: Callable[[Any, ClusterUnderTest], Awaitable[None]]) -> Callable[[Any], None]:
        def test(self: ConsensusKit) -> None:
            count = seeds if "simulatable" in self.capabilities() else 1
            for seed in range(self.first_seed, self.first_seed + count):
                self.run(partial(work, self), started=started, seed=seed, base=base)

        # Not functools.wraps: pytest would then look for a fixture named `cluster`.
        test.__name__ = work.__name__
        test.__qualname__ = work.__qualname__
        test.__doc__ = work.__doc__
        test.__module__ = work.__module__
        return test

    return make


class ConsensusKit:
    """Base class of the consensus contract tests; creates the engine under test. See `raftkv_testing.consensus`."""

    plugin: ClassVar[ConsensusPlugin]
    """The descriptor that the plugin registers."""
    settings: ClassVar[Mapping[str, Any]] = {}
    """The table `[consensus.<name>]` of a configuration."""

    first_seed: ClassVar[int] = 0
    """The first seed of the tests. Change it for different runs of the same tests."""

    capabilities_known: ClassVar[tuple[str, ...]] = get_args(ConsensusCapability)

    def __init_subclass__(cls) -> None:
        """Remove the tests that do not apply to the engine's capabilities, by setting them to None."""
        if not hasattr(cls, "plugin"):
            return
        held = cls.capabilities()
        for name in dir(cls):
            test = getattr(cls, name)
            needed: frozenset[str] = getattr(test, "needs_capabilities", frozenset())
            if not needed <= held or getattr(test, "unless_capability", None) in held:
                setattr(cls, name, None)

    @classmethod
    def checked_settings(cls) -> msgspec.Struct:
        """Validate the settings with the plugin's schema, as the core does."""
        settings: msgspec.Struct = to_typed(dict(cls.settings), cls.plugin.settings)
        return settings

    @classmethod
    def capabilities(cls) -> frozenset[ConsensusCapability]:
        return cls.plugin.capabilities(cls.checked_settings())

    @classmethod
    def engine(cls) -> Callable[[ConsensusContext, Any], Consensus]:
        module, _, name = cls.plugin.load.partition(":")
        found: Callable[[ConsensusContext, Any], Consensus] = getattr(import_module(module), name)
        return found

    def make_member(self, context: ConsensusContext) -> Consensus:
        """Create one member's engine, as the node does. Override this if the engine needs additional objects."""
        return self.engine()(context, self.checked_settings())

    # ---------------------------------------------------------------- running

    def run(self, work: Work, *, started: bool = True, seed: int = 0, base: Position = NOTHING) -> ClusterUnderTest:
        """Run the test body `work` on a new cluster, check the final state, and return the cluster.

        The cluster has three members if the engine claims `replicated`, and otherwise one.
        """
        size = MEMBERS if "replicated" in self.capabilities() else 1
        if "simulatable" in self.capabilities():
            return run_virtual(
                self._run(work, lambda: ClusterUnderTest(self, Simulation(seed), size, base), started, seed)
            )

        directory = Path(tempfile.mkdtemp(prefix="raftkv-test-"))
        try:
            make = partial(ClusterUnderTest, self, RealNodes(directory), size, base)
            return asyncio.run(asyncio.wait_for(self._run(work, make, started, seed), REAL_LIMIT_S))
        finally:
            shutil.rmtree(directory)

    async def _run(
        self, work: Work, make: Callable[[], ClusterUnderTest], started: bool, seed: int
    ) -> ClusterUnderTest:
        """Run `work` on a new cluster and clean up. A failure also lists all recorded violations and the seed."""
        cluster = make()
        try:
            if started:
                await cluster.start()
            await work(cluster)
            await cluster.finish()
        except AssertionError as error:
            complaints = [sentence for sentence in cluster.referee.complaints if sentence not in str(error)]
            raise AssertionError("\n".join([*complaints, str(error), f"(seed {seed})"])) from error
        finally:
            await cluster.abandon()

        return cluster
