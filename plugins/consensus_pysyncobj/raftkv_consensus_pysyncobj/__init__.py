"""Consensus `pysyncobj`: RaftKV's own Raft in the node process, with PySyncObj's leader election; see README.md.

A write, at the leader and at a peer (`engine` is `pysyncobj_consensus`):

    engine.place ─► replicator.append ─► log                     once on disk, this member counts it
                    replicator.begin_round ─► wire ─► replicator._on_append ─► log
    engine._advance ◄─ replicator._on_ack ◄─ wire ◄─ replicator._acknowledge          once on the peer's disk
        └─► machine.apply                                        committed once a majority has it

A follower forwards entries to the leader (`forwards`). A read needs no entry: the leader notes its commit index, then
waits until a majority has acknowledged a heartbeat round that started later:

    reads.read_index ─► replicator.begin_round ─► … ─► rounds.quorum_round

Read the modules in this order:

    pysyncobj_consensus, node        start and stop, events, applying entries; shared: waits, requests to peers
    replication, raft, follower      replication of entries; its state; the leader's view of a peer
    reads, rounds, forwards          reads, heartbeat rounds; entries for the leader

and then as needed:

    election, votes                  all contact with PySyncObj; pre-votes and the other rules that it lacks
    wire, handshake, messages        links to peers, their handshake and their messages
    snapshot_transfer, throttle      snapshots for members that are far behind, and their rate limit
    bootstrap, changes, membership   checks before bootstrap; membership changes and leadership transfer
    marks, clones                    members whose log went back; two processes of one member
    statuses                         status of the members
"""

import raftkv_core  # noqa: F401 - installs the import hook for this package's old module paths
