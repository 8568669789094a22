"""A follower beside a real node, with the store that a service gets."""

import asyncio

import pytest

from raftkv_core import commands as c
from raftkv_server.backups import Follower, merge_backup
from raftkv_server.frontend.worker import connect
from raftkv_testing.deployment import Deployment
from tests.server.backups.following import promised, take_full, take_increment

pytestmark = pytest.mark.long


@pytest.mark.parametrize("storage", ["lmdb", "memory"])
async def test_incremental_backup_can_be_taken_during_a_full_backup(tmp_path, storage):
    """Shared readers and the node socket both serve increments, with long keys and large values too."""
    with Deployment(tmp_path / "node", storage=storage, extra="workers = 1").started() as node:
        store = await connect(node.data / "run" / "resolved.json")

        async def write(*commands):
            for command in commands:
                assert (await store.propose(command, timeout_s=60)).status == 0

        try:
            follower = Follower(store)
            await write(*(c.put(b"large/%d" % number, bytes(1 << 20)) for number in range(20)))
            async with follower.open_backup() as full:  # too large to be sent ahead
                await write(c.put(b"k" * 4_000, bytes(1_500_000)), c.delete(b"large/3"), c.name_add("red"))
                first = await take_increment(follower)
                data = b"".join([chunk async for chunk in full.chunks()])
            writes = write(c.lease_grant(7, 600_000), *(c.put(b"%d" % n, bytes(1 << 20), lease=7) for n in range(20)))
            second, _none = await asyncio.gather(take_increment(follower, 0.5), writes)
            await write(c.put(b"own", b"", lease=8, ttl_ms=600_000))
            third = await take_increment(follower)
            assert await take_increment(follower, 1.5) == b""
            position = merge_backup([data], [[each] for each in (first, second, third) if each], tmp_path / "merged")
            found, wanted = promised((tmp_path / "merged").read_bytes()), promised((await take_full(follower))[1])
        finally:
            await store.close()
    assert (position.keys, position.keys_digest) == (41, follower.position.keys_digest)
    for table in ("kv", "lease", "lease_keys"):
        assert found[table] == wanted[table]
    assert found["meta"][b"names"] == wanted["meta"][b"names"]
