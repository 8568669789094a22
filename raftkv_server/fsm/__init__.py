"""The replicated state machine: turns commands into outcomes, without using clock, network or configuration.

Read it in this order:

    state                          applies log entries and commits their rows to storage
    apply                          executes one command
    operations/                    a function for each operation, which works on a `context`
    storage/                       the write buffer, metadata, reads at any revision, compaction
    keys/                          the writer of keys, wide transactions, and the fast paths for puts
    leases, idempotency, users     the data beside the keys
    quotas                         limits on the keys and bytes below a prefix
    snapshots/                     the whole store as bytes, and new epochs after a restore or a migration
    format_1                       commands of the first release

An *epoch* is a cluster's unbroken sequence of commands. Its id has the released name `history_id`; otherwise
*history* means old revisions.
"""
