"""Renewals of several streams share a command."""

import asyncio

from raftkv_transport_etcd.services.keepalive_batching import RenewalBatcher

from raftkv_core import commands
from raftkv_server.auth import Access, Administration, Forbidden
from raftkv_testing.in_memory_store import MachineStore


def test_batched_keepalive_failure_affects_only_its_stream():
    """Another name's lease fails only the stream that sent it, and a stream that ends takes no other with it."""

    async def scenario():
        store, renewals = MachineStore(), RenewalBatcher()
        token = (await Administration(store).add("red", write=["red/*"]))["token"]
        await (access := Access(store)).start()
        red = access.door(names=True).enter(token.encode())
        for owner, lease in ((red, 1), (red, 2), (store, 3)):
            await owner.propose(commands.lease_grant(lease, 60_000))
        store.reset()

        def renew(*leases):
            return [asyncio.ensure_future(renewals.renew(red, [lease])) for lease in leases]

        answers = await asyncio.gather(*renew(1, 2, 9))
        assert ([ttls for _revision, ttls in answers], len(store.commands)) == ([{1: 60_000, 2: 60_000, 9: 0}] * 3, 1)
        own, foreign = await asyncio.gather(*renew(1, 3), return_exceptions=True)
        assert (own[1], type(foreign)) == ({1: 60_000}, Forbidden)
        first, second = renew(1, 2)
        await asyncio.sleep(0)
        first.cancel()
        assert (await second)[1] == {2: 60_000}
        await access.close()

    asyncio.run(scenario())
