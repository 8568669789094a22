"""Consensus `pysyncobj`: RaftKV's own Raft in the node process, with PySyncObj's leader election; see README.md.

A write, at the leader and at a peer (`engine` is `pysyncobj_consensus`):

    engine.place ─► replicator.append ─► log                     once on disk, this member counts it
                    replicator.begin_round ─► peer_transport ─► replicator._on_append ─► log
    engine._advance ◄─ replicator._on_ack ◄─ peer_transport ◄─ replicator._acknowledge    once on the peer's disk
        └─► machine.apply                                        committed once a majority has it

A follower forwards entries to the leader (`proposal_forwarding`). A read needs no entry: the leader notes its commit
index, then waits until a majority has acknowledged a heartbeat round that started later:

    reads.read_index ─► replicator.begin_round ─► … ─► heartbeat_rounds.quorum_round

Read the modules in this order:

    pysyncobj_consensus                   start and stop, events, applying entries
    shared_state                          shared by all parts: waits, requests to peers
    replication, raft_state               replication of entries; its state
    follower_progress                     the leader's view of a peer
    reads, heartbeat_rounds               reads, heartbeat rounds
    proposal_forwarding                   entries for the leader

and then as needed:

    election, votes                       all contact with PySyncObj; pre-votes and the other rules that it lacks
    peer_transport, handshake, messages   links to peers, their handshake and their messages
    snapshot_transfer, catch_up_throttle  snapshots for members that are far behind, and their rate limit
    bootstrap, confchange, membership     checks before bootstrap; membership changes and leadership transfer
    rollback_detection, clone_detection   members whose log went back; two processes of one member
    peer_status                           status of the members
"""
