"""Per-user rate limits, and per-caller usage statistics for `raftkv top`. DESIGN.md has the reasons.

    in each worker                                           in the node
    metered_store        counts and charges one caller
    costs, prefix_usage  what a command costs; the counts
    worker_credit        a user's credit        ─ draws ─►   token_buckets  each user's total rates and watches
                                                ─ asks ──►   exemptions     requests exempt from the limit
    watch_count          a caller's watches
    usage_reporter       all callers            ─ tells ─►   token_buckets  the last seconds of each caller
    top_response         adds up the members    ◄─ status ─

`messages` defines the messages between the two sides.
"""
