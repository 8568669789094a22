"""The node process: everything between client requests and the state machine (`raftkv_server.fsm`).

A write is acknowledged once it is applied; storage commits follow later:

    ipc_server ─► admission ─► proposer ─► consensus engine ─► fsm_adapter ─► StateMachine
          ▲                     │   ▲                           │   │
          └────── outcomes ─────┘   └───── applied entries ─────┘   └─► committer ─► storage

The other modules are not on the write path. `fsm_adapter` calls some of them (`on_applied`) after entries that may
have changed more than keys, or when enough was written that free space must be measured again; timers in `runtime`
call the rest.

A read asks `barrier` for the index that makes it fresh enough, and then opens a read transaction itself, in the node
or in a worker (`raftkv_server.reads`). While a node is the only voter, workers know that index without asking
(`ipc/acknowledged_index.py`):

    ipc_server, in_process_store ─► barrier ─► consensus engine: which index is committed?
                                       └─────► committer: does storage show it?

Read it in this order:

    runtime                       starting, stopping and failing
    assembly/                     the parts, and how they are connected
    ipc_server, in_process_store  where requests arrive: from workers, and from transports in this process
    writes/                       `admission`, `batches` and `proposer`, then the node's own commands (`leader_tasks`)
    fsm_adapter                   applies committed entries and delivers their outcomes
    storage/                      `committer`, then free space, snapshots, backups and integrity checks
    reads/                        `barrier`, then the watch registry and the node's lag
    corruption/                   the scrub, and the repair of a corrupt store
    join, join_endpoints          joining a cluster; the addresses that a joining node tries
    status, status_exchange       status and readiness; the other members' statuses
    removal_detection             whether the other members have removed this node
    catch_up_monitor              how far a member that is behind has come
    offline_lease_clock           letting leases age while a store inside a program is closed or suspended
    history_window_report         how far back in time the history reaches, and who used it up
    findings                      problems that an operator must act on
    quota_upkeep                  counting new quotas; the warning for full ones
    restart_check                 whether the node could restart and rejoin
    config_checksums              options that must be equal on all members
    health/                       whether this member is healthy or impaired
    leadership_transfer           moving leadership away from an impaired member, and to the highest priority
    resolver                      the addresses of members, also while DNS fails
    systemd                       telling systemd that the node is ready
    user_distribution, audit      sending the users to workers; the audit log
    engine_dependencies           the clock and network given to plugins
    plugin_errors                 blaming a plugin for its errors
"""
