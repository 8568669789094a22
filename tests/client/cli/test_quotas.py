"""`raftkv quota` and `raftkv du`, with the routes and the client's methods behind them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftkv_client import AsyncClient, Client, InvalidRequest, Quota, QuotaExceeded, Usage
from raftkv_core.errors import Unavailable
from raftkv_server.cli.errors import ExitCode
from tests.client.cli.admin_cluster import Cluster


@pytest.fixture
def cluster(serve: Callable[..., Any], tmp_path: Path) -> Cluster:
    (tmp_path / "boss").write_text("boss")
    return Cluster(serve(token_file=str(tmp_path / "boss")), tmp_path)


def test_team_is_limited_by_its_quotas_and_lists_only_its_own(cluster: Cluster) -> None:
    """A team cannot change its quotas. Exceeding one has its own exit code. An omitted limit is kept."""
    cluster.add("red", "--team", "red")
    assert cluster.run("quota", "set", "", "--keys", "100")[0] == 0
    assert cluster.run("quota", "set", "red/", "--team", "red", "--keys", "1", "--bytes", "1KiB")[0] == 0
    assert cluster.run("put", "red/a", "1", caller="red")[0] == 0
    status, _said, error = cluster.run("put", "red/b", "1", caller="red")
    assert (status, "the quota on 'red/' is full: 1 of 1 keys" in error) == (ExitCode.QUOTA_EXCEEDED, True)
    listed = json.loads(cluster.run("quota", "list", "--json", caller="red")[1])
    assert [each["prefix"] for each in listed] == ["elections/red%2F", "locks/red%2F", "red/", "semaphores/red%2F"]
    assert "admin" in cluster.run("quota", "remove", "red/", caller="red")[2]
    assert cluster.run("quota", "set", "red/", "--keys", "none")[1].endswith("red/   1     6 bytes of 1 KiB  0 %\n")
    assert cluster.run("quota", "remove", "--team", "red") == (0, "removed 4 quotas\n", "")
    assert cluster.run("quota", "remove", "red/")[0] == ExitCode.ERROR


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--keys", "1"), "no prefix given"),
        (("red/",), "no limit given"),
        (("red/", "--bytes", "1G"), "a size is"),
        (("red/", "--keys", "1e3"), "whole number"),
        (("blue/", "--team", "red", "--keys", "1"), "leave out 'blue/'"),
        (("a" * 481, "--keys", "1"), "at most 480 bytes"),
    ],
)
def test_invalid_arguments_set_no_quota(cluster: Cluster, words: tuple[str, ...], said: str) -> None:
    """The error says what to type instead."""
    status, _out, error = cluster.run("quota", "set", *words)
    assert (status, said in error, cluster.served.store.commands) == (ExitCode.CONFIGURATION, True, [])


def test_failed_usage_read_does_not_fail_quota_set(cluster: Cluster) -> None:
    """Only the read of its use fails."""
    cluster.served.store.quotas = AsyncMock(side_effect=Unavailable("no leader", retryable=False))
    status, _out, error = cluster.run("quota", "set", "red/", "--keys", "1")
    assert (status, "the quota was set" in error) == (ExitCode.ERROR, True)


@pytest.mark.parametrize("page", ["PAGE_KEYS", "PAGE_FOLDERS", "PAGE_S"])
def test_du_sums_usage_across_pages(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, page: str) -> None:
    """Each limit ends a page. Sums equal those of a quota, and names stay text."""
    monkeypatch.setattr(f"raftkv_server.fsm.storage.prefix_usage.{page}", -1 if page == "PAGE_S" else 2)
    keys = {b"r/a": b"1", b"r/b/1": b"22", b"r/b/c/2": b"", b"r/c": b"333", b"r/\x1b\xff/1": b"x" * 50, b"s": b"4"}
    cluster.served.call(lambda: [cluster.served.store.put(*each) for each in keys.items()])
    for prefix in ("r/", "s"):
        cluster.run("quota", "set", prefix, "--keys", "10")
    found = json.loads(cluster.run("du", "r/", "--json")[1])
    assert sum(method == "usage" for method, _options in cluster.served.store.asked) > 2
    assert [[*each.values()] for each in found["folders"]] == [["ci8b/y8=", 1, 56], ["r/b/", 2, 14], ["r/", 2, 10]]
    assert [(each["keys"], each["bytes"]) for each in (found, *found["quotas"])] == [(5, 80), (5, 80)]
    assert "r/\\x1b\\udcff/" in cluster.run("du", "r/")[1]


def test_exceeded_quota_raises_quota_exceeded(db: Client, served: Any) -> None:
    """It is not applied and not retried, and the client goes on writing. A lock that is held stays."""

    async def manage() -> tuple[Any, ...]:
        async with AsyncClient(f"http://127.0.0.1:{served.port}") as other:
            await other.set_quota("", bytes_max=None)
            return await other.usage(), await other.quotas(), [await other.remove_quota("") for _ in range(2)]

    db.put("a/1", "x")
    with db.lock("job") as lock:
        db.set_quota("", keys_max=2, bytes_max=0)
        with pytest.raises(QuotaExceeded, match="the quota on the whole store is full") as raised:
            db.add("a/2")
        assert db.keep_alive(lock)
    assert (raised.value.outcome, raised.value.retryable) == ("not_applied", False)
    with pytest.raises(QuotaExceeded), db.lock("job"):
        pytest.fail("a new claim grows the store")
    db.put("a/1", "y")
    with pytest.raises(InvalidRequest, match="keys_max"):
        db.set_quota("a/", keys_max=-1)
    assert asyncio.run(manage()) == ([Usage("a/", 1, 4)], [Quota("", 1, 4, 2, None, False)], [True, False])


def test_quota_metrics_cover_only_prefixes_with_a_quota(db: Client, served: Any) -> None:
    """A limit that is not set has no sample, and no two prefixes have the same label."""
    db.put_many({"red/a": "1", "blue/a": "1"})
    assert b"raftkv_quota" not in served.get("/metrics").body
    for prefix in (b"red/", b"\xff", b"\\xff"):
        db.set_quota(prefix, keys_max=5)
    lines = [line for line in served.get("/metrics").body.decode().splitlines() if line.startswith("raftkv_quota")]
    assert len({line.split()[0] for line in lines}) == len(lines) == 9
    assert [line for line in lines if "red" in line] == [
        'raftkv_quota_used{prefix="red/",unit="keys"} 1.0',
        'raftkv_quota_used{prefix="red/",unit="bytes"} 6.0',
        'raftkv_quota_limit{prefix="red/",unit="keys"} 5.0',
    ]


def test_quota_request_without_a_prefix_is_rejected(served: Any) -> None:
    """A quota without a prefix would limit every client."""
    served.request("PUT", "/v1/quotas", b"{}", {"Content-Type": "application/json"}).assert_problem(
        400, "bad_parameter"
    )
