"""`raftkv token limit` and `raftkv top`, and how HTTP, the clients and the commands behave at a limit."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from raftkv_client import AsyncClient, Client, Overloaded
from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.client.cli import admin_cluster
from tests.client.cli.admin_cluster import Cluster

cluster = admin_cluster.cluster


@pytest.fixture(autouse=True)
def _top_forgets_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a test's calls do not all fall within the five seconds of `top`."""
    monkeypatch.setattr("raftkv_server.rates.token_buckets.WINDOW_S", 3_600)


def limit(cluster: Cluster, *options: str) -> dict[str, Any]:
    """Make the team `red` with limits. Returns the arguments of its client."""
    cluster.add("red", "--team", "red")
    status, _, said = cluster.run("token", "limit", "red", *options)
    assert status == 0, said
    return {"urls": cluster.url, "token_file": str(cluster.folder / "red"), "timeout": DEADLINE_S}


def test_token_limit_sets_lists_and_removes_rate_limits(cluster: Cluster) -> None:
    """Omitted limits are kept. Only an admin may set limits, and invalid limits change nothing."""
    limit(cluster, "--writes", "200/s", "--write-bytes", "100KiB/s", "--reads", "2000", "--watches", "0")
    rest = "200 writes/s, 100 KiB/s written, 0 watches"
    assert cluster.run("token", "limit", "red", "--reads", "none") == (0, f"red may use {rest}\n", "")
    for wrong in ([], ["--writes", "5/min"], ["--writes", "0"], ["--leases", "5/s"], ["--write-bytes", "1KiB/h"]):
        assert cluster.run("token", "limit", "red", *wrong)[0] == 2
    assert "lacks the permission admin" in cluster.run("token", "limit", "red", "--writes", "none", caller="red")[2]
    assert "there is no user blue" in cluster.run("token", "limit", "blue", "--writes", "1")[2]
    assert f"at most {rest}" in cluster.run("token", "list")[1]
    cluster.add("red", "--admin")
    assert "admins are never limited" in cluster.run("token", "limit", "red", "--leases", "1")[2]


def test_a_caller_over_a_limit_gets_429_and_shows_in_top(cluster: Cluster) -> None:
    """With the time to wait, on the older routes too. A stream of events is refused by its status."""
    given = limit(cluster, "--write-bytes", "1000/s", "--watches", "0", "--leases", "0")
    red = {"Authorization": f"Bearer {(cluster.folder / 'red').read_text().strip()}"}
    request = cluster.served.request
    request("GET", "/v1/watch?prefix=red/", None, red).assert_problem(429, "too_many_watches")
    request("GET", "/v1/changes?prefix=red/&wait_s=9", None, red).assert_problem(429, "too_many_watches")
    request("GET", "/v1/locks/red/a?wait_s=9", None, red).assert_problem(429, "too_many_watches")
    request("POST", "/v1/locks/red/a", None, red).assert_problem(429, "too_many_leases")
    assert request("PUT", "/v1/kv/red/jobs/a", bytes(900_000), red).status == 204
    refused = request("PUT", "/v1/kv/red/a", b"", red)
    wait_s = refused.assert_problem(429, "rate_limited", "not_applied", "retry_after_s")["retry_after_s"]
    assert 600 < wait_s <= int(refused.headers["retry-after"]) < wait_s + 1.001
    body = b"\x82\xa2op\xa6DELETE\xa3key\xa5red/a"
    assert request("POST", "/insert-val", body, {**red, "Content-Type": "application/msgpack"}).status == 429
    assert cluster.run("put", "red/a", "", "--timeout", "0.5", caller="red")[0] == 4
    with Client(**given) as db, pytest.raises(Overloaded, match="over its limit") as raised:
        db.put("red/a", "", timeout=0.5)
    assert raised.value.outcome == "not_applied"

    def is_shown() -> bool:
        request("PUT", "/v1/kv/red/a", b"", red)
        cluster.run("put", "app/\x1b/a", "")
        callers = json.loads(cluster.run("top", "--json")[1])["callers"]
        return {each["name"] or each["address"] for each in callers if each["writes"] or each["refusals"]} == both

    both = {"red", "127.0.0.1"}
    wait_for(is_shown, "both callers in top")
    wait_for(lambda: is_shown() and "app/\\x1b/" in cluster.run("top")[1], "the prefix, which is sampled")
    own = cluster.run("top", caller="red")[1]
    assert ("0 / 0" in own, "127.0.0.1" in own, "app/" in own) == (True, False, False)


@pytest.mark.long
def test_clients_and_commands_retry_after_a_rate_limit(cluster: Cluster) -> None:
    """Each does more than a second's worth, and nothing is lost or doubled."""
    given = limit(cluster, "--writes", "300/s", "--reads", "1000/s")

    async def count() -> None:
        async with AsyncClient(**given) as db:
            await asyncio.gather(*(db.add("red/count") for _ in range(400)))

    asyncio.run(count())
    with Client(**{**given, "timeout": 0.5}) as impatient, Client(**given) as db:
        assert db.get("red/count").value == b"400"
        watch = db.watch("red/k/", after=db.put("red/begin", ""))
        with db.view("red/k/") as view:
            impatient.put_many({f"red/k/{number}": "" for number in range(600)})
            assert len({next(watch).key for _ in range(600)}) == 600
            view.wait_for(timeout=DEADLINE_S)
            assert len(view) == 600
    exported = cluster.run("export", "red/k/", caller="red")[1]
    (cluster.folder / "keys.ndjson").write_text(exported.replace("red/k/", "red/copy/"))
    status, said, error = cluster.run("import", str(cluster.folder / "keys.ndjson"), "--timeout", "0.5", caller="red")
    assert (status, said.partition(",")[0]) == (0, "600 keys written"), error


@pytest.mark.long
def test_du_and_revert_wait_when_rate_limited(cluster: Cluster) -> None:
    """Each page, and the revert's own look at the keys, costs more than a second's worth."""
    given = limit(cluster, "--reads", "400/s")
    with Client(**given) as db, Client(**{**given, "timeout": 1}) as impatient:
        before = db.put_many({f"red/{number}/a": "" for number in range(1_200)})
        db.put("red/0/a", "changed")
        assert len(impatient.usage("red/")) == 1_200
        impatient.revert(db.plan_revert("red/", to=before))
        assert db.get("red/0/a").value == b""


def test_client_view_falls_back_to_polling_when_its_watch_is_refused(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """It learns of changes once in each interval, and reports no loss."""
    with Client(**limit(cluster, "--watches", "0")) as db, db.view("red/", interval=0.05) as view:
        wait_for(
            lambda: any(each["refusals"] for each in json.loads(cluster.run("top", "--json")[1])["callers"]), "it"
        )
        view.wait_for(db.put("red/a", "1"), timeout=DEADLINE_S)
        assert (view["a"], caplog.messages) == ("1", [])
