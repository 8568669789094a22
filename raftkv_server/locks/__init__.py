"""Locks, elections and semaphores on top of any `Store`, for transports that offer them.

    locks = Claims(store, b"locks")
    claim = await locks.claim("nightly", ttl_ms=10_000, wait_s=60.0, who=HolderInfo("host-7", "10.0.0.5"))
    claim.token, claim.lease        # the fencing token for the protected resource; the lease to keep alive

A *claim* is one client's entry in a lock's queue, stored as a key below the lock's prefix. It has its own lease, and
the key ends with the lease's id. The oldest claims are granted: one for a lock, every shared claim before the first
exclusive one, or as many as a semaphore allows. Clients of etcd use the same layout, so they and RaftKV's clients
exclude each other.

    claims.py   claim, hold, release, read
    layout.py   names, keys and values, and the command that makes a claim
    queue.py    a queue in memory, and which of its claims are granted
    waiting.py  one watched queue for all waiters of a lock
    wakeups.py  the sorted futures of those waiters
"""

from raftkv_server.locks.claims import Claims, Held, claims_in
from raftkv_server.locks.layout import Claim, HolderInfo, escape_name, holding, listed_claims, name_of, put_and_list
from raftkv_server.locks.queue import CLAIMS_MAX, ClaimQueue, Rank, Terms
from raftkv_server.locks.waiting import LockQueues

__all__ = [
    "CLAIMS_MAX",
    "Claim",
    "ClaimQueue",
    "Claims",
    "Held",
    "HolderInfo",
    "LockQueues",
    "Rank",
    "Terms",
    "claims_in",
    "escape_name",
    "holding",
    "listed_claims",
    "name_of",
    "put_and_list",
]
