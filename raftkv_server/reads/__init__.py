"""Reads and watches, served by the node in its own process and by each worker in its own.

Read it in this order:

    store                                 the reading half of `Store`
    scheduler, slow_reads                 run a read on a view that is fresh enough, in a thread if it is long
    revision_notifier                     wakes reads that wait for a revision
    watch_feed, watch_position            deliver changes to the watches of one process
    watch_range_index, changed_revisions  which ranges are watched, and at which revisions they changed
    leader_loss, pacing                   end waits on a node that is cut off; keep the event loop responsive

A *view* is what one read transaction sees. The node's side, barriers and watch registry, is in `node/reads`.
"""
