"""Random requests get the same answers from etcd 3.7 and from RaftKV."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from benchmarks.rig.peers import etcd
from tests.etcd.gateway import Gateway
from tests.etcd.random_requests import EDGE, Requests
from tests.support.cluster import EtcdNode, leader_of, three_nodes

pytestmark = pytest.mark.needs("go")

OF_THE_SERVER = {"cluster_id", "member_id", "raft_term"}
WATCH_EVERY_STEPS = 250
FAULTS = {
    "etcdserver: key not found",
    "etcdserver: requested lease not found",
    "etcdserver: mvcc: required revision has been compacted",
    "etcdserver: mvcc: required revision is a future revision",
}
"""For the rare request with several of these faults, each server may name another one."""


def comparable(answer: Any) -> Any:
    """Drop what names the server, and the time that a lease has left. Sort what etcd lists in any order."""
    if isinstance(answer, list):
        return [comparable(each) for each in answer]
    if not isinstance(answer, dict):
        return answer
    dropped = OF_THE_SERVER | ({"TTL"} if "grantedTTL" in answer else set())
    return {
        name: sorted(value, key=str) if name in ("keys", "leases") else comparable(value)
        for name, value in answer.items()
        if name not in dropped
    }


def in_new_form(status: int, answer: Any) -> list[Any]:
    """RaftKV's gateway keeps two things of etcd 3.4's errors: the text also as `error`, and the status 412."""
    if status != 200:
        assert answer.pop("error") == answer["message"]
    return [400 if status == 412 else status, answer]


def drop_leases_of_bare_keys(request: Any, answer: Any) -> None:
    """With `keys_only`, etcd 3.7 mostly leaves leases out. Earlier releases and RaftKV name them."""
    for row in answer.get("kvs", ()) if request.get("keys_only") else ():
        row.pop("lease", None)
    branch = request.get("success" if answer.get("succeeded") else "failure", ())
    for operation, response in zip(branch, answer.get("responses", ()), strict=False):
        drop_leases_of_bare_keys(*operation.values(), *response.values())


@contextmanager
def served_by(folder: Path, engine: str) -> Iterator[EtcdNode]:
    """Run one node, or three and yield a follower, which must forward each write."""
    if engine == "solo":
        with EtcdNode(folder).started() as node:
            yield node
    else:
        with three_nodes(folder, engine) as nodes:
            leader = leader_of(nodes)
            yield next(node for node in nodes if node is not leader)


@pytest.mark.parametrize(
    ("engine", "seed", "steps"),
    [
        ("solo", 0, 500),
        *(pytest.param("solo", seed, 10_000, marks=pytest.mark.long) for seed in (1, 2, 3)),
        pytest.param("sidecar", 4, 10_000, marks=[pytest.mark.long, pytest.mark.timeout(1_200)]),
    ],
)
@pytest.mark.long
def test_random_requests_get_the_same_responses_as_from_etcd(
    tmp_path: Path, engine: str, seed: int, steps: int
) -> None:
    """Status, error and every field agree, revisions included; so do the events of a watch."""
    with (
        etcd(tmp_path) as (url,),
        served_by(tmp_path / "raftkv", engine) as node,
        closing(Gateway(url)) as theirs,
        closing(Gateway(node.url)) as ours,
    ):
        requests = Requests(seed)
        seen: Counter[str] = Counter()
        disputed: list[Any] = []
        watched = 1

        def ask(path: str, body: Any) -> Any:
            expected, actual = comparable([*theirs.post(path, body)]), comparable(in_new_form(*ours.post(path, body)))
            for _status, answer in expected, actual:
                drop_leases_of_bare_keys(body, answer)
            if actual != expected and {actual[1].get("message"), expected[1].get("message")} <= FAULTS:
                disputed.append(body)
            else:
                assert actual == expected, f"step {seen.total()}: {path} {body}"
            return expected[1]

        ask("/v3/kv/range", {"key": EDGE})  # from here on, revisions are equal
        for step in range(1, steps + 1):
            path, body = requests.draw()
            answer = ask(path, body)
            seen[answer.get("message", "answered")] += 1
            requests.newest = int(answer.get("header", {}).get("revision", requests.newest))
            if path.endswith("compaction") and "message" not in answer:
                watched = max(watched, body["revision"] + 1)  # etcd has no previous values right after a compaction
            if step % WATCH_EVERY_STEPS == 0 and watched < requests.newest:
                create = {"key": EDGE, "range_end": EDGE, "start_revision": watched + 1, "prev_kv": True}
                assert ours.events(create, requests.newest) == theirs.events(create, requests.newest)
                watched = requests.newest
                seen["watches"] += 1
        assert seen["answered"] > steps / 2
        assert seen["watches"]
        assert len(disputed) <= steps / 500, disputed
        assert len(seen) >= 8, f"too few kinds of errors were compared: {seen}"


@pytest.mark.long
def test_etcd_and_raftkv_both_send_delete_events_of_the_compacted_revision(tmp_path: Path) -> None:
    """A watch may begin exactly at the compacted revision."""
    found = []
    with etcd(tmp_path) as (url,), served_by(tmp_path / "raftkv", "solo") as node:
        for each in url, node.url:
            with closing(Gateway(each)) as gateway:
                gateway.post("/v3/kv/range", {"key": EDGE})
                for path in "put", "deleterange", "put":
                    gateway.post(f"/v3/kv/{path}", {"key": "aw=="})
                assert gateway.post("/v3/kv/compaction", {"revision": 3, "physical": True})[0] == 200
                events = gateway.events({"key": "aw==", "start_revision": 3}, 4)
                found.append([(event.get("type"), int(event["kv"]["mod_revision"])) for event in events])
    assert found == [[("DELETE", 3), (None, 4)]] * 2
