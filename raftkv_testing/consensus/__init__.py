"""The consensus contract as a test suite: checks the guarantees of `raftkv_core/interfaces/consensus.py` on any
engine.

In the plugin's tests, with pytest:

    from raftkv_testing.consensus import ConsensusContract
    from raftkv_consensus_mine import MINE                 # the ConsensusPlugin that is registered

    class TestMine(ConsensusContract):
        plugin = MINE
        settings = {"heartbeat_ms": 20}                    # the table [consensus.mine]; a class for each variant

The engine's capabilities under these settings select the tests. An engine that claims `replicated` runs with three
members, each other claim adds tests, and the engine must refuse by name what it does not claim.

An engine that claims `simulatable` runs in simulated time, on simulated disks and a simulated network (see
`raftkv_testing.simulation.context`): with crashes and power losses at any disk operation, partitions and frozen
nodes. Other engines run on real files, sockets and time, with short deadlines, members that stop and connections that
break. The summary of `raftkv_testing.plugin` lists the promises that were not checked; test those yourself.

If your engine needs additional objects, override one method:

    class TestMine(ConsensusContract):
        plugin = MINE

        def make_member(self, context):
            return MyConsensus(context, self.checked_settings(), certificate=made_certificate())

Each test ends by checking that all members agree and stop gracefully, so a failure may be about that. A failure names
its seed, and the same seed reproduces it; set `first_seed` on a class for other runs.

Outside the simulation, each test runs one cluster, so an autouse fixture can empty an outside server between tests.
The suite can break only TCP connections that Python code opens in the engine's tasks. It reports the tests of broken
connections as NOT CHECKED if it sees no such connection, or if the engine stops the node with `Machine.fatal` when
one breaks.

The suite never checks the following, so write your own tests:

- `ask_before_bootstrap`, `try_connections`, `connected_peers`: any result.
- `bootstrap`: repeated calls, and that all members get identical bytes after a change of engine.
- `stop`: that it closes all sockets.
- `read_index`: the level `stale`.
- `set_history`, `surviving_log`: that your own log is synced, the fields `may_lag` and `base`, and reads of trimmed
  entries.
- `forget_witness`: its effect on a member that was refused.
- `ask_description`, `ask_member`, `ask_member_statuses`: timeouts, and requests without a leader or during a repair.
- `add_member`: that a new member gets a snapshot even if the log is complete, and the backoff if its disk is full.
- `on_role`: that a `simulatable` leader gives up its role when it is cut off.
- `step_down`: how long the member refrains from campaigning.
- `trim`, `set_log_budget`: that the log shrinks, and how much it keeps for lagging members.
- `status`, `member_statuses`: the values of metrics, `reachable` and `lag`, and that these methods send no messages.
- The context's `secret` and `previous_secret`: that members authenticate each other.

If you simulate whole nodes on your engine, `raftkv_testing.linearizability` can check the clients' results.
"""

from __future__ import annotations

from raftkv_testing.consensus.basics import BasicsContract
from raftkv_testing.consensus.broken_connections import BrokenConnectionsContract
from raftkv_testing.consensus.catch_up import CopiesContract
from raftkv_testing.consensus.cluster import ClusterMember, ClusterUnderTest, until
from raftkv_testing.consensus.durability import DurabilityContract
from raftkv_testing.consensus.faults import FaultsContract
from raftkv_testing.consensus.kit import ConsensusKit, needs, on_cluster, unless
from raftkv_testing.consensus.lifecycle import LifecycleContract
from raftkv_testing.consensus.log_store_mismatch import LogsContract
from raftkv_testing.consensus.membership import MembershipContract
from raftkv_testing.consensus.optional import OptionalContract
from raftkv_testing.consensus.reads import ReadsContract
from raftkv_testing.consensus.replication import ReplicationContract

__all__ = [
    "ClusterMember",
    "ClusterUnderTest",
    "ConsensusContract",
    "ConsensusKit",
    "needs",
    "on_cluster",
    "unless",
    "until",
]


class ConsensusContract(
    # pytest runs the last base first, so the quick parts are last.
    FaultsContract,
    BrokenConnectionsContract,
    MembershipContract,
    ReplicationContract,
    DurabilityContract,
    CopiesContract,
    LifecycleContract,
    OptionalContract,
    ReadsContract,
    LogsContract,
    BasicsContract,
):
    """All parts of the contract. Set `plugin`, and `settings` if they are not the defaults."""
