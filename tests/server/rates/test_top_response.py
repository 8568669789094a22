"""`top` adds up the members, and names those that it cannot count."""

import msgspec

from raftkv_server.rates.messages import Use
from raftkv_server.rates.top_response import top_of


def test_top_sums_usage_across_members_and_lists_members_that_reported_none():
    """Leases are replicated, so they count once."""
    usage = msgspec.to_builtins([Use("red", "", {"red/": [10, 500, 5]}, refusals=5, watches=2, leases=7)])
    members = [{"node_id": f"node{number}"} for number in range(1, 5)]
    top = top_of({"node1": {"usage": usage, "members": members}, "node2": {"usage": usage}, "node3": {}}, None)
    rates = {"writes": 4, "write_bytes": 200, "reads": 2}
    assert top["callers"] == [
        {
            "name": "red",
            "address": "",
            **rates,
            "refusals": 2,
            "watches": 4,
            "leases": 7,
            "limits": {},
            "scan_debt_s": 0,
        }
    ]
    assert top["prefixes"] == [{"prefix": "red/", **rates}]
    assert [(each["node_id"], each["reason"]) for each in top["missing"]] == [
        ("node3", "it did not answer"),
        ("node4", "it did not answer"),
    ]
