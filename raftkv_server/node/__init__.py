"""The node process: everything between client requests and the state machine (`raftkv_server.fsm`).

A write is acknowledged once it is applied; storage commits follow later:

    server ─► admission ─► proposer ─► consensus engine ─► machine ─► StateMachine
      ▲                     │   ▲                           │   │
      └────── outcomes ─────┘   └───── applied entries ─────┘   └─► committer ─► storage

The other modules are not on the write path. `machine` calls some of them (`on_applied`) after entries that may have
changed more than keys, or when enough was written that free space must be measured again; timers in `runtime` call
the rest.

A read asks `barrier` for the index that makes it fresh enough, and then opens a storage snapshot itself, in the node
or in a worker (`raftkv_server.reads`). While a node decides alone, workers know that index without asking
(`acknowledged`):

    server, store ─► barrier ─► consensus engine: which index is committed?
                        └─────► committer: does storage show it?

A good order to read the modules:

    runtime, assembly                      starting, stopping and failing; the parts and how they are connected
    server, admission, batches, proposer   commands on their way to the engine
    machine, committer                     entries coming back from it: applied, answered, stored
    barrier, store                         reads
    watched, early                         watched key ranges, and notifying their watchers

The rest, by topic:

    leading                                     commands that the leader proposes by itself
    costly, revokes                             commands that wait: long transactions, and revokes of leases
    space, digest_check, formats, lag_monitor   checks on every member: free space, equal data, releases, its own lag
    checks, join, full                          startup: matching store and log, joining a cluster, a full disk
    outgoing, stream_file, copies               the whole store as a stream: to a member, a file, a backup
    revisions                                   where a restored or recovered store may continue its revisions
    status, advertising, sealing                status reports, client URLs, and sealing a store for migration
    names, audit                                telling workers the names of callers; the audit log
    environment, faults                         the clock and network given to plugins, and attributing plugin errors
"""
