"""The consensus contract, part eight: logs that do not match their store.

The node checks its own log, and an engine's own log through `Consensus.surviving_log`; an engine may also refuse by
itself.
"""

from __future__ import annotations

from raftkv_core.errors import DataDirectoryError
from raftkv_testing.consensus.cluster import ClusterMember, ClusterUnderTest
from raftkv_testing.consensus.kit import ConsensusKit, on_cluster

__all__ = ["LogsContract"]


class LogsContract(ConsensusKit):
    """A node does not start if it would silently lose or skip entries."""

    @on_cluster()
    async def test_a_lost_log_is_refused(self, cluster: ClusterUnderTest) -> None:
        """A node with data in its store but a deleted log does not start, because acknowledged entries are lost."""
        member = await _stopped_with_data(cluster)
        member.lose_log()
        await _is_refused(member, "without its log, which was deleted: an engine must report its own log")

    @on_cluster()
    async def test_a_foreign_log_is_refused(self, cluster: ClusterUnderTest) -> None:
        """A node whose log and store have different epochs does not start, even if the positions match."""
        member = await _stopped_with_data(cluster)
        member.swap_store()
        await _is_refused(
            member, "on the log of another history: an engine that keeps its own keeps there what `set_history` says"
        )


async def _stopped_with_data(cluster: ClusterUnderTest) -> ClusterMember:
    member = cluster.first
    await member.write()
    member.machine.store()
    await member.stop()
    return member


async def _is_refused(member: ClusterMember, how: str) -> None:
    error = await member.refusal()
    assert isinstance(error, DataDirectoryError), (
        f"{member} has a store with data and must not start {how} (`surviving_log`), or refuses with "
        f"DataDirectoryError; it {'started' if error is None else f'raised {error!r}'}"
    )
