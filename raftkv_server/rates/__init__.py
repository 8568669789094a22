"""Per-user rate limits, and per-caller usage statistics for `raftkv top`. DESIGN.md has the reasons.

    in each worker                                           in the node
    metered_store        counts and charges one caller
    costs, prefix_usage  what a command costs; the counts
    allowance            a user's credit        ─ draws ─►   ledger      each user's rates and watches in all workers
                                                ─ asks ──►   exemptions  requests exempt from the limit
    watch_count          a caller's watches
    meter                all callers            ─ tells ─►   ledger      the last seconds of each caller
    top                  adds up the members    ◄─ status ─

`messages` defines the messages between the two sides.
"""
