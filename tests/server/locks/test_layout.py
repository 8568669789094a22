"""Which keys count as claims of a lock, and which claims hold it."""

from __future__ import annotations

import msgspec
import pytest

from raftkv_core.errors import Refused
from raftkv_core.values import Record
from raftkv_server.locks import Claim, ClaimQueue, HolderInfo
from raftkv_server.locks.layout import holding, is_bare_claim

READER, WRITER, ONE_OF_TWO = HolderInfo(shared=True), HolderInfo(), HolderInfo(holders=2)


@pytest.mark.parametrize(
    ("queue", "count"),
    [([], 0), ([WRITER, READER], 1), ([READER, READER, WRITER, READER], 2), ([ONE_OF_TWO] * 3, 2)],
    ids=["free", "a writer", "readers before a writer", "a semaphore"],
)
def test_holders_are_the_oldest_claims_that_fit_together(queue: list[HolderInfo], count: int) -> None:
    """The other claims are reported as waiters."""
    claims = [Claim(b"key", token, token, who) for token, who in enumerate(queue, 1)]
    assert holding(claims) == claims[:count]


@pytest.mark.parametrize(("key", "lease"), [(b"locks/a/4", 5), (b"locks/a/6", 5), (b"locks/a/0", 0)])
def test_key_that_does_not_end_with_its_lease_is_no_claim(key: bytes, lease: int) -> None:
    """No client could release such a claim, and without a lease it would never expire."""
    record = Record(value=b"", create_revision=1, mod_revision=1, version=1, lease=lease)
    with pytest.raises(Refused, match="not a lock key"):
        ClaimQueue(b"locks/a/", [(key, record)], 1).check_keys()


def test_only_lock_keys_without_application_data_bypass_write_checks() -> None:
    """An empty value or a holder's description is checked like any other value, unless its key is a claim."""
    for value in (b"", msgspec.json.encode(HolderInfo(request="1"))):
        assert is_bare_claim(b"locks/a/5", value, 5)
        assert not is_bare_claim(b"settings/a", value, 5)
        assert not is_bare_claim(b"locks/a/0", value, 0)
    for value in (b"data", b'{"request":"1","data":1}', msgspec.json.encode(HolderInfo())):
        assert not is_bare_claim(b"locks/a/5", value, 5)
