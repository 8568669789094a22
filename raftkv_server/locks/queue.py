"""A lock's queue in memory, and the rule that decides which of its claims hold the lock.

Applying a change and checking a claim each take a binary search, so a long queue costs little more than a short one.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable
from operator import attrgetter
from typing import Final, NamedTuple

from raftkv_core.errors import Overloaded
from raftkv_core.values import ChangesPage, Record
from raftkv_server.locks.layout import Claim, HolderInfo, decode_claim, foreign_key_error, is_foreign_key

__all__ = ["CLAIMS_MAX", "ClaimQueue", "QueueTooLong", "Rank", "Terms", "rank_of", "terms_of"]

CLAIMS_MAX: Final = 10_000
"""Maximum number of holders and waiters of one lock."""
CLAIM_OVERHEAD_BYTES: Final = 500
"""The memory that a claim takes in addition to its key and texts."""

Rank = tuple[int, bytes]
"""A claim's token and key, by which a queue is sorted. Keys that one transaction has created have the same token."""

rank_of: Final = attrgetter("token", "key")


class Terms(NamedTuple):
    """What a claim requests: a shared lock, or one of `holders` slots. The default is an exclusive lock."""

    shared: bool = False
    holders: int = 1


def terms_of(who: HolderInfo) -> Terms:
    return Terms(who.shared, who.holders)


class QueueTooLong(Overloaded):
    """A lock has too many holders and waiters."""

    def __init__(self, prefix: bytes) -> None:
        super().__init__(
            f"this lock has over {CLAIMS_MAX} holders and waiters, or their keys are too large; retry later, or "
            f"delete keys below {prefix.decode(errors='backslashreplace')!r}"
        )


class ClaimQueue:
    """The holders and waiters of the lock at `prefix`, as of `revision`. Every key below `prefix` counts as one."""

    def __init__(self, prefix: bytes, rows: Iterable[tuple[bytes, Record]], revision: int) -> None:
        self.prefix = prefix
        self.revision = revision
        self.claims = sorted([decode_claim(key, record) for key, record in rows], key=rank_of)
        """All claims, oldest first."""
        self.size_bytes = sum(map(_size_bytes, self.claims))
        self._exclusive_claims = [claim for claim in self.claims if not claim.who.shared]
        self._claims_by_key = {claim.key: claim for claim in self.claims}
        self._foreign_keys = {claim.key for claim in self.claims if is_foreign_key(prefix, claim)}

    def __contains__(self, rank: Rank) -> bool:
        """Return whether a claim still exists. A key that was deleted and created again is another claim."""
        token, key = rank
        claim = self.get(key)
        return claim is not None and claim.token == token

    def get(self, key: bytes) -> Claim | None:
        return self._claims_by_key.get(key)

    @property
    def first_token(self) -> int:
        """The fencing token of the oldest holder; 0 if the lock is free."""
        return self.claims[0].token if self.claims else 0

    def is_blocked(self, terms: Terms, rank: Rank | None = None) -> bool:
        """Return whether the claim at `rank` must wait for older claims. Without `rank`, check a new claim.

        A shared claim also waits for older exclusive claims that are still queued, so readers cannot starve a writer.
        """
        rivals = self._exclusive_claims if terms.shared else self.claims
        older_rivals = len(rivals) if rank is None else bisect_left(rivals, rank, key=rank_of)
        return older_rivals >= (1 if terms.shared else terms.holders)

    def check_length(self, rank: Rank) -> None:
        """Raise Overloaded if the queue was already full when the claim at `rank` joined it."""
        if bisect_left(self.claims, rank, key=rank_of) >= CLAIMS_MAX:
            raise QueueTooLong(self.prefix)

    def check_keys(self) -> None:
        """Raise Refused if a key does not end with the id of its lease, so that its holder cannot be determined."""
        if self._foreign_keys:
            raise foreign_key_error(next(iter(self._foreign_keys)))

    def apply(self, page: ChangesPage) -> list[Claim]:
        """Apply a page of a watch on the lock's keys, and return the claims that it has deleted.

        The page must not start after `revision`. Changes up to `revision` are skipped.
        """
        deleted = []
        for change in page.changes:
            if change.revision <= self.revision:
                continue
            earlier = self.get(change.key)
            if earlier is not None:
                self._remove(earlier)
            if change.record is not None:
                self._add(decode_claim(change.key, change.record))
            elif earlier is not None:
                deleted.append(earlier)

        self.revision = max(self.revision, page.revision)
        return deleted

    def _add(self, claim: Claim) -> None:
        self._claims_by_key[claim.key] = claim
        self.size_bytes += _size_bytes(claim)
        insort(self.claims, claim, key=rank_of)
        if not claim.who.shared:
            insort(self._exclusive_claims, claim, key=rank_of)
        if is_foreign_key(self.prefix, claim):
            self._foreign_keys.add(claim.key)

    def _remove(self, claim: Claim) -> None:
        del self._claims_by_key[claim.key]
        self.size_bytes -= _size_bytes(claim)
        del self.claims[bisect_left(self.claims, rank_of(claim), key=rank_of)]
        if not claim.who.shared:
            del self._exclusive_claims[bisect_left(self._exclusive_claims, rank_of(claim), key=rank_of)]
        self._foreign_keys.discard(claim.key)


def _size_bytes(claim: Claim) -> int:
    who = claim.who
    return CLAIM_OVERHEAD_BYTES + len(claim.key) + len(who.holder) + len(who.address) + len(who.request)
