"""`raftkv role` against a real listener."""

import re

from tests.client.cli import admin_cluster

cluster = admin_cluster.cluster


def test_a_role_is_added_granted_and_removed(cluster):
    """Its holder has its rules meanwhile, and `token can` names it. Adding a rule never takes a right away."""
    role = "team/a b"
    cluster.add("deploy")
    assert cluster.run("role", "add", role, "--write", "app/*", "--read", "motd")[0] == 0
    assert cluster.run("role", "add", role, "--read", "app/*")[0] == 0
    assert cluster.run("role", "grant", role, "deploy") == (0, "deploy has the role team/a b\n", "")
    assert cluster.run("put", "app/a", "1", caller="deploy")[0] == 0
    assert (
        cluster.run("token", "can", "deploy", "read", "motd")[1]
        == "yes, by the permission motd of the role 'team/a b'\n"
    )
    assert re.search(r"team/a b +write 'app/\*', read 'app/\*', read motd +deploy", cluster.run("role", "list")[1])
    assert "role 'team/a b'" in cluster.run("token", "list")[1]
    assert cluster.run("role", "remove", role, "--read", "")[0] == 2
    assert "has no write permission" in cluster.run("role", "remove", role, "--write", "motd")[2]
    assert cluster.run("role", "remove", role, "--read", "motd")[0] == 0
    assert [cluster.run("get", key, caller="deploy")[0] for key in ("app/a", "motd")] == [0, 2]
    assert cluster.run("role", "revoke", role, "deploy")[0] == 0
    assert cluster.run("get", "app/a", caller="deploy")[0] == 2
    assert cluster.run("role", "remove", role)[0] == 0
    assert cluster.run("role", "list", "--json")[1] == "[]\n"
