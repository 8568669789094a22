"""The list of members in a node's status."""

import asyncio

from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb

from plugins.consensus_sidecar_grpc.tests.one_node import OneNode


def test_member_list_includes_voters_without_a_reported_status(tmp_path):
    """The statuses that the sidecar has reported are kept, and learners come last."""
    a, b, c = (pb.Member(node_id=name, address=f"{name}:1") for name in "abc")

    async def scenario():
        async with OneNode(tmp_path).running() as place:

            def listed(*reported):
                term, membership = place.engine.status().term, pb.Membership(members=[a, b, c])
                place.engine._status = pb.Status(term=term, leader="b", membership=membership, members=reported)
                return [(each.node_id, each.role, each.reachable) for each in place.engine.member_statuses()]

            assert listed() == [("a", "follower", None), ("b", "leader", None), ("c", "follower", None)]
            assert listed(
                pb.MemberStatus(member=c, role=pb.ROLE_FOLLOWER, reachable=False),
                pb.MemberStatus(member=a, role=pb.ROLE_LEARNER),
            ) == [("b", "leader", None), ("c", "follower", False), ("a", "learner", None)]

    asyncio.run(scenario())
