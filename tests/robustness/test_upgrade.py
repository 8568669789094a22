"""A cluster of a release is upgraded node by node, while clients write, read and watch."""

from __future__ import annotations

import http.client
import itertools
import json
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import cycle, product
from pathlib import Path
from typing import Any

import pytest

from raftkv_testing.deployment import Answer, Deployment, wait_for
from tests.released.release import JSON, for_gateway
from tests.released.versions import FORMATS, LATEST, versions_from
from tests.robustness.cluster import PATIENCE_S, Cluster
from tests.robustness.faults import Run
from tests.robustness.run import Outcome, run
from tests.support.cluster import ClusterNode
from tests.support.old_code import THEN, released

pytestmark = pytest.mark.timeout(900)
Report = Callable[[Outcome], None]

New = Sequence[tuple[str, str, bytes]]
NEW: Mapping[str, New] = {
    "0.1.0": (
        ("POST", "/v1/leases?ttl_s=600", b""),
        ("PUT", "/v1/kv/leased?ttl_s=600", b"x"),
        ("POST", "/v1/counters/visits", b""),
    ),
}
"""Method, path and body of requests that only later releases support."""


def ask_for_what_is_new(run: Run, new: New) -> None:
    """Send the new requests. Upgraded nodes refuse them and name the members that still run the released code; once
    there are none, they work. After that, no node can be downgraded.
    """
    behind = [node.node_id for node in run.cluster.nodes.values() if node.enter]
    if behind:
        ask_for_what_is_corrected(run)
    for node in run.cluster.nodes.values():
        for request in () if node.enter else new:
            wait_for(partial(_as_it_should, node, request, behind), f"the right answer to {request}", PATIENCE_S)


def _as_it_should(node: Deployment, request: tuple[str, str, bytes], behind: Sequence[str]) -> bool:
    answer = node.request(*request)
    if not behind:
        return answer.status < 300
    assert answer.status >= 400, f"{request} was carried out while {behind} are behind"
    return all(node_id in answer.json()["detail"] for node_id in behind)


LEASED_KEYS = 2_048
"""More than one command deletes before format 5."""


def ask_for_what_is_corrected(run: Run) -> None:
    """While the cluster is mixed, every node takes the requests whose results format 5 changes. Releases without
    etcd's port are not asked."""
    running = [node for node in run.cluster.nodes.values() if node.process is not None and node.etcd_address]
    for node in running:
        has_new_rule = node.status().get("format", 0) >= 5  # a cluster of 0.1.3 has it from the start
        assert (revoke_many_keys(node) == 1) == has_new_rule, "the new rule was used while a member lacks it"
        assert node.served("PUT", "/v1/kv/large", bytes(1 << 20)).status == 204
        put, read = {"request_put": {"key": b"written"}}, {"request_range": {"key": b"large"}}
        answer = call(node, "kv/txn", {"success": [put, *[read] * 8]})
        assert answer.status == 200, answer
        answer = call(node, "kv/txn", {"success": [put, *[read] * 17]})
        assert answer.status == 200 or answer.headers["raftkv-code"] == "too_large", answer
        if node.status().get("format", 0) >= 6:
            fill_a_quota(node)


def fill_a_quota(node: ClusterNode) -> None:
    """Members of both releases must refuse the same write, or their data differs."""
    assert node.served("PUT", "/v1/quotas?prefix=full/", b'{"keys_max": 1}', JSON).status < 300
    assert node.served("PUT", "/v1/kv/full/a", b"x").status == 204
    assert node.served("PUT", "/v1/kv/full/b", b"x").json()["code"] == "quota_exceeded"


def call(node: ClusterNode, method: str, message: Any) -> Answer:
    """Call etcd's gateway, again for as long as the node is unavailable."""
    answers: list[Answer] = []

    def is_served() -> bool:
        with suppress(ConnectionRefusedError):
            answers.append(node.request("POST", f"/v3/{method}", for_gateway(message), port=node.etcd_port))
        assert not answers or answers[-1].headers.get("raftkv-code") not in ("upgrade_first", "release_unknown")
        return bool(answers) and answers[-1].status not in (503, 504)

    wait_for(is_served, method, PATIENCE_S)
    return answers[-1]


def revoke_many_keys(node: ClusterNode) -> int:
    """Revoke a new lease with thousands of keys; return the number of revisions that deleted them."""
    lease = node.served("POST", "/v1/leases?ttl_s=3600").json()["lease"]
    prefix = f"revoked/{lease}/"
    for first in range(0, LEASED_KEYS, 1_024):
        puts = [{"op": "put", "key": f"{prefix}{first + key}", "value": "", "lease": lease} for key in range(1_024)]
        answer = node.served("POST", "/v1/txn", json.dumps({"then": puts}).encode(), JSON)
        assert answer.status == 200, answer
    written = answer.json()["revision"]
    answer = node.served("DELETE", f"/v1/leases/{lease}", headers={"Idempotency-Key": lease})
    assert answer.status < 300, answer

    def last_revision() -> int:
        page = node.served("GET", f"/v1/kv?prefix={prefix}&limit=1").json()
        return 0 if page["rows"] else int(page["revision"])

    until = wait_for(last_revision, "the end of the lease's keys", PATIENCE_S)
    deleted = [each["revision"] for each in changes(node, until, written) if each["key"].startswith(prefix)]
    assert len(deleted) == LEASED_KEYS
    return len(set(deleted))


def restart(run: Run, node: Deployment, enter: tuple[str, ...], new: New) -> None:
    """Restart a node with the released code or today's, and make it the leader."""
    assert (node.status()["version"] == THEN) == bool(node.enter)
    run.workload.wait_for(20)
    node.stop()
    if node.enter:
        ask_for_what_is_new(run, new)
    node.enter = enter
    node.start(wait=False)
    run.recover()
    assert (node.status()["version"] == THEN) == bool(node.enter)
    path = f"/v1/leader?node_id={node.node_id}"
    wait_for(lambda: node.request("POST", path, port=node.management_port).status == 204, "its lead", PATIENCE_S)
    run.workload.wait_for(20)


class Watcher(threading.Thread):
    """Watches all keys from the beginning, at one node after the other, and resumes where it stopped."""

    def __init__(self, nodes: Sequence[Deployment]) -> None:
        super().__init__(name="watcher", daemon=True)
        self._stopping = threading.Event()
        self.revision = 0
        self.seen: list[Any] = []
        self._nodes = itertools.cycle(nodes)

    def __enter__(self) -> Watcher:
        self.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._stopping.set()
        self.join()

    def run(self) -> None:
        while not self._stopping.wait(0.01):  # back off before the next attempt
            with suppress(OSError, http.client.HTTPException):
                self._watch(http.client.HTTPConnection("127.0.0.1", next(self._nodes).port, timeout=2))

    def _watch(self, connection: http.client.HTTPConnection) -> None:
        try:
            connection.request("GET", f"/v1/watch?after={self.revision}")
            event: dict[str, str] = {}
            since: list[Any] = []
            for line in connection.getresponse():
                name, _, value = line.decode().rstrip("\n").partition(": ")
                if name:
                    event[name] = value
                    continue
                if event.get("event") in ("put", "delete"):
                    since.append(json.loads(event["data"]))
                if "id" in event:  # the last of its revision
                    self.seen += since
                    since = []
                    self.revision = int(event["id"])
                event = {}
                if self._stopping.is_set():
                    return
        finally:
            connection.close()


def changes(node: Deployment, until: int, after: int = 0) -> list[Any]:
    """Return all changes up to a revision."""
    found: list[Any] = []
    revision = after
    while revision < until:
        page = node.served("GET", f"/v1/changes?after={revision}&limit=1000").json()
        found += page["changes"]
        revision = page["revision"]
    return [change for change in found if change["revision"] <= until]


@pytest.mark.parametrize(
    "engine",
    ["pysyncobj", "sidecar"],
)
@pytest.mark.long
def test_current_version_can_lead_members_of_an_older_release(tmp_path: Path, engine: str, report: Report) -> None:
    """As in the middle of an upgrade: clients notice nothing, and the nodes agree."""
    new = NEW.get(LATEST, ())

    def upgrade(run: Run) -> None:
        restart(run, run.cluster.followers()[0], (), new)
        ask_for_what_is_new(run, new)

    then = released(LATEST, tmp_path / "released", engine)
    outcome = run(tmp_path, upgrade, engine=engine, enter=then)
    report(outcome)
    assert outcome.faults == []


def upgrades() -> list[tuple[str, str, str]]:
    """Version, engine and storage: the last two releases run on both engines, and older ones alternate."""
    *older, previous, latest = versions_from("0.1.0")
    engines = ("pysyncobj", "sidecar")
    pairs = [*product((latest, previous), engines), *zip(older, cycle(engines))]
    return [(version, engine, "memory" if version == "0.1.0" else "lmdb") for version, engine in pairs]


@pytest.mark.parametrize(("version", "engine", "storage"), upgrades())
@pytest.mark.long
def test_rolling_upgrade_loses_no_write_or_watch_event(
    tmp_path: Path, version: str, engine: str, storage: str, report: Report
) -> None:
    """Nothing acknowledged is lost, reads are linearizable, watches miss nothing, the nodes agree; as long as nothing
    new was used, a node can go back. At the end, the rules of the newest format hold."""
    then, new = released(version, tmp_path / "released", engine), NEW.get(version, ())

    def upgrade(run: Run) -> None:
        first, *_others = nodes = list(run.cluster.nodes.values())
        with Watcher(nodes) as watcher:
            for node in nodes:
                restart(run, node, (), new)
                if node is not nodes[-1]:
                    ask_for_what_is_new(run, new)
            restart(run, first, then, new)
            ask_for_what_is_new(run, new)
            last = first.status()["revision"]
            wait_for(lambda: watcher.revision >= last, "the watch to come so far", PATIENCE_S)
        assert [each for each in watcher.seen if each["revision"] <= last] == changes(first, last)
        restart(run, first, (), new)
        ask_for_what_is_new(run, new)
        wait_for(lambda: revoke_many_keys(first) == 1, "a revoke in one revision", PATIENCE_S)
        assert first.status()["format"] == max(5, FORMATS[version])
        finish = partial(first.request, "POST", "/v1/upgrade", port=first.management_port)
        wait_for(lambda: finish().status == 204, "the end of the upgrade", PATIENCE_S)
        newest = first.status()["format_max"]
        wait_for(lambda: all(node.status()["format"] == newest for node in nodes), "the newest format", PATIENCE_S)

    outcome = run(tmp_path, upgrade, engine=engine, storage=storage, enter=then, etcd=FORMATS[version] >= 4)
    report(outcome)
    assert outcome.faults == []


@pytest.mark.long
def test_write_timestamps_are_recorded_only_after_finish_upgrade(tmp_path: Path) -> None:
    """A current node bootstraps the cluster. History and revert always work; afterwards members show equal times."""
    cluster = Cluster(tmp_path, engine="pysyncobj")
    first, _second, old = nodes = list(cluster.nodes.values())
    old.enter = released("0.1.2", tmp_path / "released", "pysyncobj")

    def finish_upgrade() -> Answer:
        return first.request("POST", "/v1/upgrade", port=first.management_port)

    def times(node: Deployment) -> list[str | None]:
        return [each.get("time") for each in node.served("GET", "/v1/history/a").json()["versions"]]

    with cluster.started():
        wait_for(lambda: finish_upgrade().json()["code"] == "upgrade_first", "a refusal", PATIENCE_S)
        first.served("PUT", "/v1/kv/a", b"1")
        revision = first.served("DELETE", "/v1/kv/a").headers["raftkv-revision"]
        path = f"/v1/revert?prefix=a&to={int(revision) - 1}&revision={revision}"
        assert first.served("POST", path, headers={"Idempotency-Key": "undo"}).status == 200
        assert (old.served("GET", "/v1/kv/a").body, cluster.differences()) == (b"1", [])
        old.stop()
        old.enter = ()
        cluster.start()
        assert [node.status()["format"] < 5 for node in nodes] == [True] * 3
        wait_for(lambda: finish_upgrade().status == 204, "the new format", PATIENCE_S)
        first.served("PUT", "/v1/kv/a", b"2")
        time = wait_for(lambda: times(first)[0], "the time of the put", PATIENCE_S)
        assert [(times(node)[0], times(node)[-1]) for node in nodes] == [(time, None)] * 3
