"""Real clusters raise their stores to the format in which nodes write, whichever format they begin with."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path

import pytest

from raftkv_server.node.writes.format_gate import BASE_FORMAT
from raftkv_testing.deployment import wait_for
from tests.released.old_cluster import make_old_cluster
from tests.released.versions import RECORD
from tests.support.cluster import PATIENCE_S, ClusterNode, Nodes, form_cluster, start_all
from tests.support.commands import raftkv
from tests.support.old_code import THEN, released

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(params=["pysyncobj", "sidecar"])
def nodes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Nodes]:
    with closing(Nodes(tmp_path, request.param)) as made:
        yield made


@contextmanager
def writing(members: Sequence[ClusterNode]) -> Iterator[list[str]]:
    """Write new keys through one member after the other, and list those that were acknowledged."""
    acknowledged: list[str] = []
    stopping = threading.Event()

    def write() -> None:
        for number, node in enumerate(itertools.cycle(members)):
            if stopping.wait(0.01):
                return
            # A member that is being restarted refuses or drops the connection.
            with suppress(OSError, HTTPException):
                if node.request("PUT", f"/v1/kv/written/{number}", b"x").status == 204:
                    acknowledged.append(f"written/{number}")

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield acknowledged
        finally:
            stopping.set()
        writer.result()


def restart(node: ClusterNode, enter: tuple[str, ...], acknowledged: list[str]) -> None:
    """Restart a member with the code that `enter` selects, and wait for some more writes."""
    assert node.stop() == 0, node.output()
    node.enter = enter
    start_all(node, deadline_s=PATIENCE_S)
    wanted = len(acknowledged) + 10
    wait_for(lambda: len(acknowledged) >= wanted, "more writes", PATIENCE_S)


def wait_until_equal(members: Sequence[ClusterNode]) -> None:
    def states() -> set[tuple[int, int, str]]:
        return {(each["format"], each["revision"], each["digest"]) for each in map(ClusterNode.status, members)}

    wait_for(lambda: len(states()) == 1, "equal stores", PATIENCE_S)


@pytest.mark.parametrize("old_format", [3, 7])
def test_cluster_on_an_old_format_is_upgraded_node_by_node(nodes: Nodes, old_format: int, tmp_path: Path) -> None:
    """No acknowledged write is lost, the members' digests are equal, and one member can go back."""
    first, *joiners = members = nodes.make("node1", "node2", "node3")
    then = released(tmp_path / "released", first.engine)
    first.configure(bootstrap=True)
    raftkv("restore", RECORD.with_name(f"format-{old_format}") / "backup", "--config", first.config, check=True)
    for node in joiners:
        node.configure(join=first.management)
    for node in members:
        node.enter = then
        start_all(node, deadline_s=PATIENCE_S)
    wait_for(lambda: len(first.members()) == 3, "three members", PATIENCE_S)
    wait_for(lambda: "learner" not in {each["role"] for each in first.members().values()}, "votes", PATIENCE_S)

    with writing(members) as acknowledged:
        wait_for(lambda: len(acknowledged) >= 10, "the first writes", PATIENCE_S)
        assert first.status()["format"] < BASE_FORMAT
        for node in reversed(members):
            restart(node, (), acknowledged)
            wait_for(lambda: first.status()["format"] == BASE_FORMAT, "the new format", PATIENCE_S)
        restart(first, then, acknowledged)

    wait_until_equal(members)
    assert first.status()["version"] == THEN
    for key in acknowledged:
        assert first.get(key) == b"x"


def test_new_cluster_serves_once_a_majority_is_up(nodes: Nodes) -> None:
    """The third member only confirms that it is in no cluster, and stops before it can report its formats. The
    others take a request that only the newer formats know, and the third catches up later."""
    one, two, three = members = nodes.make("node1", "node2", "node3")
    form_cluster(*members)
    one.start(wait=False)
    three.start(wait=False)

    def waits_only_for_node2() -> bool:
        waits = [line for line in one.output().splitlines() if "waiting_for=" in line]
        return bool(waits) and "'node3'" not in waits[-1]

    wait_for(waits_only_for_node2, "the response of node3", PATIENCE_S)
    assert three.stop() == 0, three.output()
    start_all(one, two, deadline_s=PATIENCE_S)
    quota = two.served("PUT", "/v1/quotas?prefix=a", b'{"keys_max": 1}', {"Content-Type": "application/json"})
    assert (quota.status, two.status()["format"]) == (204, BASE_FORMAT)

    start_all(three, deadline_s=PATIENCE_S)
    wait_until_equal(members)


def test_member_of_an_old_release_that_is_gone_blocks_writes_until_it_is_removed(nodes: Nodes) -> None:
    """The error names the member and the command, and reads keep working meanwhile."""
    one, two, _gone = make_old_cluster(nodes)
    start_all(one, two, deadline_s=PATIENCE_S)

    def refusal() -> str:
        response = one.request("PUT", "/v1/kv/key", b"refused")
        assert response.status == 503, response
        return str(response.json()["detail"])

    wait_for(lambda: "while node3 is" in refusal(), "a refusal that names only node3", PATIENCE_S)
    assert "`raftkv members remove node3`" in refusal()
    assert one.get("key") == b"real"

    raftkv("members", "remove", "node3", "--url", f"http://{one.management}", check=True)
    one.put("key", b"later")
    wait_until_equal([one, two])
    assert (two.get("key"), two.status()["format"]) == (b"later", BASE_FORMAT)
