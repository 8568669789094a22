"""Patroni runs two PostgreSQL nodes on a RaftKV cluster, and keeps one primary through failures of either."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.etcd.gateway import Gateway, text
from tests.etcd.patroni import Postgres, check_replication, pair_at
from tests.support.cluster import EtcdNode, leader_of
from tests.support.options import both_transports, set_options

pytestmark = [
    pytest.mark.install,
    pytest.mark.needs("postgresql", "user_namespaces", "safe_path"),
    pytest.mark.timeout(900),
]


@pytest.fixture
def pair(tmp_path: Path, clients: Path, cluster: list[EtcdNode]) -> Iterator[tuple[Postgres, Postgres]]:
    with pair_at(tmp_path, clients, [node.etcd_address for node in cluster]) as both:
        yield both


@pytest.mark.parametrize("with_raftkvs_leader", [False, True])
def test_patroni_replica_is_promoted_when_the_primary_dies(
    pair: tuple[Postgres, Postgres], cluster: list[EtcdNode], with_raftkvs_leader: bool
) -> None:
    """The replica takes over when the primary dies, alone or with RaftKV's leader. The old primary rejoins as a
    replica.
    """
    first, second = pair
    if with_raftkvs_leader:
        leader_of(cluster).kill_all()
    first.kill()
    wait_for(lambda: second.is_("primary") and second.sql("select pg_is_in_recovery()") == "f", "the failover")
    first.start()
    check_replication(second, first)


def test_patroni_primary_is_kept_when_the_raft_leader_dies(
    pair: tuple[Postgres, Postgres], cluster: list[EtcdNode]
) -> None:
    """The primary is never restarted, and its key outlives the TTL of its lease."""
    first, second = pair
    started = first.sql("select pg_postmaster_start_time()")
    dead = leader_of(cluster)
    survivor = next(node for node in cluster if node is not dead)
    key = survivor.served("GET", "/v1/kv/%2Fservice%2Fdemo%2Fleader")
    assert key.body == b"first"
    dead.kill_all()
    leader_of(cluster)

    def clock_ms() -> int:
        return int(survivor.status()["figures"]["state"]["clock_ms"])

    until_ms = clock_ms() + 25_000
    wait_for(lambda: not first.is_("primary") or clock_ms() > until_ms, "the time to live", 600)
    assert survivor.served("GET", "/v1/kv/%2Fservice%2Fdemo%2Fleader").headers["etag"] == key.headers["etag"]
    assert first.sql("select pg_postmaster_start_time()") == started
    check_replication(first, second)


def test_patroni_primary_is_kept_when_auth_is_enabled_and_credentials_rotate(
    pair: tuple[Postgres, Postgres], cluster: list[EtcdNode]
) -> None:
    """In the order of docs/use/etcd.md, the leader key keeps its lease, and PostgreSQL is never restarted."""
    first, second = pair
    token = ""

    def call(path: str, **body: object) -> dict:
        with closing(Gateway(cluster[0].url)) as gateway:
            status, response = gateway.post(f"/v3/{path}", body, token)
        assert status == 200, response
        return response

    def add_user(name: str, role: str) -> None:
        call("auth/user/add", name=name, password="secret")
        call("auth/user/grant", user=name, role=role)

    def switch_to(name: str) -> None:
        add_user(name, "db")
        for each in pair:
            each.reload_with(username=name, password="secret")

    def await_takeover(name: str) -> None:
        own = call("auth/authenticate", name=name, password="secret")["token"]
        with closing(Gateway(cluster[0].url)) as gateway:
            wait_for(lambda: len(gateway.post("/v3/lease/leases", {}, own)[1].get("leases", ())) == 2, "both leases")

    def state() -> object:
        return call("kv/range", key=text(b"/service/demo/leader"))["kvs"], first.sql(
            "select pg_postmaster_start_time()"
        )

    before = state()
    add_user("root", "root")
    call("auth/role/add", name="db")
    call(
        "auth/role/grant", name="db", perm={"permType": 2, "key": text(b"/service/"), "range_end": text(b"/service0")}
    )
    switch_to("db1")
    for node in cluster:
        node.stop()
        set_options(node, both_transports(access="names"))
        node.start()
    token = call("auth/authenticate", name="root", password="secret")["token"]
    await_takeover("db1")
    switch_to("db2")
    call("auth/user/delete", name="db1")
    await_takeover("db2")
    assert state() == before
    check_replication(first, second)
