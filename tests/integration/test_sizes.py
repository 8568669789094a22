"""The longest keys and the largest values in a real cluster, whose members have different storage engines."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path

import pytest

from raftkv_client import Client, InvalidRequest
from raftkv_core.limits import LARGE_VALUE_BYTES_MAX, LONG_KEY_BYTES_MAX
from raftkv_testing.deployment import wait_for
from tests.integration.members import compare, lead
from tests.support.cluster import PATIENCE_S, PATIENT, ClusterNode, Nodes
from tests.support.commands import run_here, said_here

pytestmark = [pytest.mark.sidecar, pytest.mark.long, pytest.mark.timeout(900)]

STEM = "é" * (LONG_KEY_BYTES_MAX // 2 - 2)
KEYS = [f"{STEM}{number:04}" for number in range(1_200)]
"""Of the greatest length, and three times as long in a URL. They fill more than one page."""
LARGE = bytes(range(256)) * (LARGE_VALUE_BYTES_MAX // 256)
CANNOT_HOLD = "which this node's storage cannot hold"


@pytest.fixture(params=["pysyncobj", "sidecar"])
def nodes(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Nodes]:
    made = Nodes(tmp_path, request.param)
    yield made
    made.close()


def url_of(node: ClusterNode) -> str:
    return f"http://127.0.0.1:{node.port}"


def check_data(node: ClusterNode) -> None:
    with Client(url_of(node), timeout=PATIENCE_S) as db:
        assert [entry.key for entry in db.range(STEM, keys_only=True)] == KEYS
        assert db.get(KEYS[0]).value == LARGE


def check_adding_fails(nodes: Nodes, member: ClusterNode) -> None:
    """An operator adds a node that has not said what it holds. It stops before it gets a vote."""
    (added,) = nodes.make("added", storage="sqlite")
    added.configure(options=PATIENT)
    added.start(wait=False)

    def has_refused() -> bool:
        adding = f"/v1/members?node_id=added&address={added.raft}&timeout_s=3"
        assert member.request("POST", adding, port=member.management_port).status != 204
        return CANNOT_HOLD in added.output()

    wait_for(has_refused, "the node's refusal")
    assert added.ended() == 2
    wait_for(lambda: "added" not in member.members(), "the end of the attempt")


def test_long_keys_and_large_values_are_accepted_only_if_all_members_can_store_them(
    nodes: Nodes, tmp_path: Path
) -> None:
    """The example's storage, sqlite, holds neither. Once it has left, they pass through the log, a kill of all nodes,
    a snapshot and a backup, and it cannot come back."""
    lmdb, memory, sqlite = (nodes.make(storage, storage=storage)[0] for storage in ("lmdb", "memory", "sqlite"))
    for node in (lmdb, memory, sqlite):
        node.configure(nodes.addresses(), bootstrap=node is lmdb, options=PATIENT)
        node.start(wait=False)
    for node in (lmdb, memory, sqlite):
        node.wait_ready(PATIENCE_S)
    lead(lmdb)
    with Client(url_of(sqlite), timeout=PATIENCE_S) as db:
        assert (db.get(KEYS[0]), db.get_many(KEYS[:2]), [*db.range(STEM)]) == (None, [None, None], [])
        for key, value in ((KEYS[0], b""), ("short", LARGE)):
            with pytest.raises(InvalidRequest, match="the storage of sqlite cannot hold"):
                db.put(key, value)
    assert lmdb.request("DELETE", "/v1/members?node_id=sqlite", port=lmdb.management_port).status == 204
    sqlite.kill_all()

    with Client(url_of(memory), timeout=PATIENCE_S) as db:
        first = db.put(KEYS[0], LARGE[::-1])
        db.put(KEYS[0], LARGE)
        db.put_many(dict.fromkeys(reversed(KEYS[1:]), b"v"))
        with db.lock("n" * 4_000):
            assert [each.value for each in db.history(KEYS[0])] == [LARGE, LARGE[::-1]]
        with closing(db.watch(key=KEYS[0], after=first - 1)) as watch:
            assert [change.value for change in islice(watch, 2)] == [LARGE[::-1], LARGE]
    for node in (lmdb, memory):
        node.kill_all()
    for node in (lmdb, memory):
        node.start(wait=False)
    for node in (lmdb, memory):
        node.wait_ready(PATIENCE_S)
        check_data(node)

    (able,), (unable,) = nodes.make("able"), nodes.make("unable", storage="sqlite")
    for node in (able, unable):
        node.configure(join=lmdb.management, options=PATIENT)
        node.start(wait=False)
    unable.wait_for_output("this cluster accepts keys of 4096 bytes, but unable supports at most 480")
    unable.kill_all()
    able.wait_ready(PATIENCE_S)
    check_data(able)
    check_adding_fails(nodes, lmdb)
    assert able.members().keys() == {"lmdb", "memory", "able"}
    compare([lmdb, memory, able])

    assert said_here("backup", tmp_path / "backup", "--config", able.config).returncode == 0
    exported = run_here("export", "--url", url_of(able), environ={}).stdout
    (restored,), (too_small,) = nodes.make("restored"), nodes.make("too-small", storage="sqlite")
    for node in (lmdb, memory, able):
        node.kill_all()
    for node in (restored, too_small):
        node.configure(bootstrap=True, options=PATIENT)
    refused = said_here("restore", tmp_path / "backup", "--config", too_small.config)
    assert (refused.returncode, CANNOT_HOLD in " ".join(refused.stderr.split())) == (2, True), refused.stderr
    assert said_here("restore", tmp_path / "backup", "--config", restored.config).returncode == 0
    restored.start()
    check_data(restored)
    with Client(url_of(restored), timeout=PATIENCE_S) as db:
        db.delete_range(STEM)
    imported = run_here("import", "--url", url_of(restored), environ={}, stdin=exported)
    assert imported.stdout.startswith(b"1,200 keys written"), imported.stderr
    check_data(restored)
