"""The cases in which the node `new` asks to join at the address `here`."""

import pytest
from raftkv_transport_http_falcon.api.management.member_replacement import Join, Wait, plan_join


def member(node_id, address, role="follower", *, reachable=False):
    return {"node_id": node_id, "address": address, "role": role, "reachable": reachable}


VOTER, OBSERVER, OTHER = member("old", "here"), member("old", "here", "observer"), member("a", "there")
CASES = {
    "a free address": ([OTHER], "", Join(set(), False)),
    "after a voter": ([VOTER, OTHER], "", Join({"old"}, False)),
    "after an observer": ([OBSERVER], "", Join({"old"}, True)),
    "with a role of its own": ([OBSERVER], "voter", Join({"old"}, False)),
    "again as a learner": ([OBSERVER, member("new", "here", "learner")], "", Join({"old"}, True)),
    "again as a member": ([OBSERVER, member("new", "here")], "", Join({"old"}, False)),
    "after two lost disks": ([VOTER, member("older", "here")], "", Join({"old", "older"}, False)),
    "beside another replacement": ([VOTER, OTHER, member("b", "there")], "", Wait("there")),
    "beside one that copies": ([OTHER, member("b", "there", "learner", reachable=True)], "", Wait("there")),
    "beside a lost learner": ([OTHER, member("b", "there", "learner")], "", Join(set(), False)),
    "both have begun": ([member("new", "here"), OTHER, member("b", "there")], "", Join(set(), False)),
}


@pytest.mark.parametrize(("members", "role", "plan"), CASES.values(), ids=CASES)
def test_joining_node_replaces_only_members_that_have_its_address(members, role, plan):
    """A node replaces only members at its own address, and one address changes hands at a time."""
    assert plan_join(members, "new", "here", role) == plan
