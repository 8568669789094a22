"""An unmodified apiserver, with controllers and a scheduler, on three nodes. The tests of an engine share them."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from urllib.parse import quote

import pytest

from tests.kubernetes.api import CONFIGMAPS, Api, ApiError, poll_slowly
from tests.kubernetes.controllers import controllers
from tests.kubernetes.marks import ENGINES, MARKS
from tests.support.apiserver import Apiserver
from tests.support.cluster import three_nodes

pytestmark = [*MARKS, pytest.mark.needs("kubernetes")]

OPTIONS = "--event-ttl=10s", "--etcd-compaction-interval=15s"


@pytest.fixture(scope="module", params=ENGINES)
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Apiserver]:
    folder = tmp_path_factory.mktemp(request.param)
    with (
        three_nodes(folder, request.param) as nodes,
        Apiserver(folder / "plane", ",".join(node.url for node in nodes), OPTIONS) as started,
        controllers(started),
    ):
        yield started


@pytest.fixture
def api(server: Apiserver) -> Iterator[Api]:
    with closing(Api(server)) as connected:
        yield connected


def define(api: Api, group: str, plural: str = "things", properties: Any = None) -> dict[str, str]:
    """Define a custom resource, and return the fields that name its type."""
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True, "properties": properties or {}}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    spec = {
        "group": group,
        "scope": "Namespaced",
        "names": {"plural": plural, "kind": "Thing"},
        "versions": [version],
    }
    api.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", f"{plural}.{group}", spec=spec)
    poll_slowly(lambda: api.status_of(f"/apis/{group}/v1/{plural}") == 200, "a served definition")
    return {"apiVersion": f"{group}/v1", "kind": "Thing"}


def test_control_plane_is_ready(server: Apiserver) -> None:
    said = server.kubectl("get", "--raw", "/readyz?verbose").stdout
    assert "[+]etcd ok" in said
    assert "[+]etcd-readiness ok" in said
    assert "[-]" not in said


def test_200_pods_are_scheduled_and_garbage_collected(api: Api) -> None:
    pods, deployments = api.namespace("deploy") + "/pods", "/apis/apps/v1/namespaces/deploy/deployments"
    room = {"cpu": "64", "memory": "64Gi", "pods": "500"}
    api.create("/api/v1/nodes", "pretend", status={"capacity": room, "allocatable": room})  # it has no address
    labels = {"app": "many"}
    pod = {"containers": [{"name": "c", "image": "none"}], "tolerations": [{"operator": "Exists"}]}
    template = {"metadata": {"labels": labels}, "spec": pod}
    api.create(deployments, "many", spec={"replicas": 200, "selector": {"matchLabels": labels}, "template": template})
    poll_slowly(lambda: len(api.names(f"{pods}?fieldSelector=spec.nodeName%3Dpretend")) == 200, "200 scheduled pods")
    api.delete(f"{deployments}/many")
    poll_slowly(
        lambda: all("deletionTimestamp" in pod["metadata"] for pod in api.get(pods)["items"]), "their collection"
    )


@pytest.mark.parametrize("resource", ["configmaps", "secrets"])
@pytest.mark.parametrize("size_bytes", [1_000 << 10, 1 << 20])
def test_objects_of_the_maximum_size_are_stored(api: Api, resource: str, size_bytes: int) -> None:
    path, name = f"/api/v1/namespaces/default/{resource}", f"s{size_bytes}"
    value = "x" * size_bytes if resource == "configmaps" else base64.b64encode(b"x" * size_bytes).decode()
    api.create(path, name, data={"v": value})
    api.patch(f"{path}/{name}", {"metadata": {"labels": {"changed": "yes"}}})
    assert api.get(f"{path}/{name}")["data"]["v"] == value
    api.delete(f"{path}/{name}")


def test_crd_of_1400_kib_is_stored(api: Api) -> None:
    properties = {f"p{number}": {"type": "string", "description": "d" * 2_000} for number in range(700)}
    define(api, "big.example.test", properties=properties)
    assert api.names("/apis/big.example.test/v1/things") == set()


def test_custom_object_of_1400_kib_is_stored(api: Api) -> None:
    path, blob = "/apis/blob.example.test/v1/namespaces/default/things", "x" * (1_400 << 10)
    api.create(path, "big", blob=blob, **define(api, "blob.example.test"))
    assert api.get(f"{path}/big")["blob"] == blob


def test_object_over_the_request_size_limit_is_refused(api: Api) -> None:
    path, kind = "/apis/huge.example.test/v1/namespaces/default/things", define(api, "huge.example.test")
    with pytest.raises(ApiError, match="etcdserver: request is too large"):
        api.create(path, "big", blob="x" * (1_900 << 10), **kind)


def test_longest_builtin_names_are_accepted(api: Api) -> None:
    path = api.namespace("m" * 63) + "/configmaps"
    api.create(path, "n" * 253)
    assert "n" * 253 in api.names(path)


def test_longest_custom_names_are_accepted(api: Api) -> None:
    group, plural = ".".join(["g" * 61] * 3) + ".io", "p" * 63
    api.namespace("n" * 63)
    path = f"/apis/{group}/v1/namespaces/{'n' * 63}/{plural}"
    api.create(path, "o" * 253, **define(api, group, plural))
    assert api.names(path) == {"o" * 253}


def test_long_role_name_is_accepted(api: Api) -> None:
    """Names of roles have no limit."""
    path = "/apis/rbac.authorization.k8s.io/v1/clusterroles"
    api.create(path, "r" * 1_000)
    assert "r" * 1_000 in api.names(path)


def test_get_of_a_very_long_missing_name_returns_404(api: Api) -> None:
    assert api.status_of(f"{CONFIGMAPS}/{'n' * 5_000}") == 404


def test_paginated_and_exact_version_lists_return_the_same_snapshot(api: Api) -> None:
    path = api.namespace("pages") + "/configmaps"
    poll_slowly(lambda: api.names(path) == {"kube-root-ca.crt"}, "the namespace's certificate")
    api.fill(path, 299, data={"v": "old"})
    page = api.get(f"{path}?limit=40")
    version, items = page["metadata"]["resourceVersion"], page["items"]
    assert page["metadata"]["remainingItemCount"] == 260
    api.delete(f"{path}/c00200")
    api.patch(f"{path}/c00201", {"data": {"v": "new"}})
    api.create(path, "c00202a")
    while "continue" in page["metadata"]:
        page = api.get(f"{path}?limit=40&continue={quote(page['metadata']['continue'])}")
        items += page["items"]
    assert len(items) == 300
    assert (items[200]["metadata"]["name"], items[201]["data"]) == ("c00200", {"v": "old"})
    assert items == api.get(f"{path}?resourceVersion={version}&resourceVersionMatch=Exact")["items"]
    assert api.status_of(f"{path}?resourceVersion={int(version) + 10**6}&resourceVersionMatch=Exact") == 504


def test_a_watch_gets_changes_and_a_bookmark(api: Api) -> None:
    path = api.namespace("watched") + "/secrets"
    version = api.get(path)["metadata"]["resourceVersion"]
    api.create(path, "one")
    api.patch(f"{path}/one", {"data": {"v": "eA=="}})
    api.delete(f"{path}/one")
    api.create("/api/v1/namespaces/default/secrets", "elsewhere")  # a bookmark needs a newer revision
    kinds: list[str] = []

    def has_bookmark() -> bool:
        """It comes two seconds before the watch's end, unless the machine is slow."""
        query = f"watch=1&allowWatchBookmarks=true&resourceVersion={version}&timeoutSeconds=5"
        kinds[:] = [event["type"] for event in api.events(f"{path}?{query}")]
        return "BOOKMARK" in kinds

    poll_slowly(has_bookmark, "a bookmark")
    assert kinds[:4] == ["ADDED", "MODIFIED", "DELETED", "BOOKMARK"]


def test_watch_with_send_initial_events_gets_the_end_bookmark(api: Api) -> None:
    query = "watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan"
    with closing(api.events(f"/api/v1/namespaces?{query}")) as events:
        last = next(event for event in events if event["type"] != "ADDED")
    assert last["type"] == "BOOKMARK", last
    assert last["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true"


def test_consistent_lists_come_from_the_cache(api: Api) -> None:
    """The cache of a quiet resource catches up by a progress request."""

    def from_cache() -> float:
        counts = api.metrics("apiserver_watch_cache_consistent_read_total")
        return sum(count for name, count in counts.items() if '"services"' in name and 'fallback="false"' in name)

    before = from_cache()
    for number in range(20):
        api.create(CONFIGMAPS, f"other{number}")
        api.get("/api/v1/namespaces/default/services")
    assert from_cache() - before >= 20


def test_event_objects_expire_with_their_leases(api: Api) -> None:
    """There are more events than the apiserver attaches to one lease."""
    path = api.namespace("happenings") + "/events"
    api.fill(path, 1_100, involvedObject={"kind": "Pod", "namespace": "happenings", "name": "p"}, reason="Test")
    assert api.names(f"{path}?limit=1")
    poll_slowly(lambda: not api.names(f"{path}?limit=1"), "the end of all events")


def test_old_resource_version_returns_410_after_compaction(api: Api) -> None:
    old = api.create(CONFIGMAPS, "before")["metadata"]["resourceVersion"]
    api.create(CONFIGMAPS, "after")
    exact = f"{CONFIGMAPS}?resourceVersion={old}&resourceVersionMatch=Exact"
    assert api.status_of(exact) == 200
    poll_slowly(lambda: api.status_of(exact) == 410, "the end of the old version")


def test_namespace_deletion_removes_its_objects(api: Api) -> None:
    here = api.namespace("doomed")
    api.fill(f"{here}/configmaps", 100)
    api.delete(here)
    poll_slowly(lambda: api.status_of(here) == 404, "the end of the namespace")
    assert api.names(f"{here}/configmaps") == set()


def test_apiserver_reports_a_nonzero_storage_size_metric(api: Api) -> None:
    sizes = api.metrics("apiserver_storage_size_bytes")
    assert sizes
    assert all(sizes.values())


def test_apiserver_log_has_no_storage_errors(server: Apiserver) -> None:
    """It runs last, and so covers the other tests."""
    complaint = r"feature is not supported.{0,30}|compact failed.*|watch chan error.*|Failed to parse etcd.*"
    assert re.findall(complaint, server.log.read_text()) == []
