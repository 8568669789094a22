"""Quotas in a backup that is merged from increments."""

from unittest import mock

from raftkv_core import commands as c
from raftkv_core.commands import Status
from raftkv_core.values import Quota
from raftkv_server.fsm import quotas
from tests.server.backups.following import take_increment
from tests.server.backups.increments import begin, do, merged, restored
from tests.server.fsm.rows import listed


async def test_quota_usage_is_exact_after_merging_increments(node, store, tmp_path):
    """One quota was removed since the full backup, one has another usage, and one is half counted at the cut."""
    do(node, c.quota_set(b"gone/", 1), c.quota_set(b"r/", 4), c.put(b"r/a/0", b"old"))
    follower, full = await begin(store)
    do(node, c.quota_remove(b"gone/"), *(c.put(b"r/a/%d" % number, b"v") for number in range(4)))
    first = await take_increment(follower)
    with mock.patch.object(quotas, "STEP_KEYS", 2):
        do(node, c.quota_set(b"r/a/", 9))
    with restored(node, merged(tmp_path, full, first, await take_increment(follower))) as new:
        assert listed(new) == [Quota(b"r/", 4, 24, 4, None, False), Quota(b"r/a/", 2, 12, 9, None, True)]
        refused, _counted = new.do(c.put(b"r/b", b""), c.quota_count(b"r/a/"), history=new.machine.history_id)
        assert (refused.status, listed(new)[1]) == (Status.QUOTA_EXCEEDED, Quota(b"r/a/", 4, 24, 9, None, False))
