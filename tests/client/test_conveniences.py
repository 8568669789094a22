"""What users of other clients try first works with both of ours."""

from __future__ import annotations

import asyncio
import json
import math
from datetime import timedelta
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import CERTIFICATE, Run
from raftkv_client import AsyncClient, Client, Forbidden
from raftkv_client.transactions import put


@pytest.mark.parametrize("document", [None, False, 0, "", "é\udcff", [1.5], {"a": {"b": None}}])
def test_json_values_round_trip(db: Client, document: Any) -> None:
    """That includes None, and values in transactions and changes."""
    db.put("a", json=document)
    db.txn(then=[put("b", json=document)])
    assert [(entry.json(), entry.content_type) for entry in db.range()] == [(document, "application/json")] * 2
    assert next(db.watch(after=0)).json() == document


def test_put_requires_exactly_one_valid_value(db: Client) -> None:
    """Nothing is stored without a value, with two, or with JSON that other languages cannot read."""
    for values in ({}, {"value": None}, {"value": "1", "json": 1}):
        with pytest.raises(TypeError, match="either a value"):
            db.put("a", **values)
    with pytest.raises(ValueError, match="JSON"):
        db.put("a", json=math.nan)
    assert db.get("a") is None


def test_get_many_returns_results_in_key_argument_order(db: Client) -> None:
    """Missing keys are None, and calls that cannot work name the remedy."""
    db.put_many({"a": "1", "ab": "2", b"\xff": "3"})
    found = db.get_many(key for key in (b"\xff", "none", "a", "a"))
    assert [entry and entry.text for entry in found] == ["3", None, "1", "1"]
    assert db.get_many([]) == []
    assert db.get_many(map(str, range(1_024))) == [None] * 1_024
    with pytest.raises(ValueError, match="split them"):
        db.get_many(map(str, range(1_025)))
    with pytest.raises(TypeError, match="use range"):
        db.get_many("ab")


def test_delete_returns_the_revision_if_return_revision_is_set(db: Client) -> None:
    """Without the request, the result is a bool as before."""
    revision = db.put_many({"a": "1", "b": "2"})
    assert db.delete("a", return_revision=True) == revision + 1
    assert db.delete("a", return_revision=True) == revision + 1
    assert db.delete("b") is True


def test_entry_reports_its_lease_and_remaining_ttl(db: Client, served: Any) -> None:
    """`get` and `range` agree on the lease, and a timedelta counts as its seconds."""
    db.put("a", "1", ttl=timedelta(minutes=10))
    db.txn(then=[put("b", "1", ttl=timedelta(hours=1)), put("c", "1")])
    with db.lease(timedelta(days=1)) as lease:
        db.put("d", "1", lease=lease)
        assert [db.get(key).lease for key in "abcd"] == [entry.lease for entry in db.range()]
        assert db.get("d").lease == lease.lease
        assert [db.ttl(key) for key in "abcde"] == [600, 3_600, math.inf, 86_400, None]
    served.get("/v1/kv/a?left=true&revision=1").assert_problem(400, "bad_parameter")


def test_ttl_returns_the_new_ttl_if_the_key_is_overwritten_during_the_call(
    db: Client, served: Any, monkeypatch: Any
) -> None:
    """The put ends the old lease, here between the node's read of the key and that of the lease."""
    db.put("a", "1", ttl=60)
    read = served.store.leases

    async def put_and_read(*arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        await asyncio.to_thread(db.put, "a", "2", ttl=600)
        return await read(*arguments, **options)

    monkeypatch.setattr(served.store, "leases", put_and_read)
    assert db.ttl("a") == 600


def test_ttl_requires_only_read_permission_on_the_key(serve: Any, tmp_path: Any) -> None:
    """The caller need not own the lease. A caller without read permission gets Forbidden."""
    (tmp_path / "tokens").write_text("boss")
    served = serve(token_file=str(tmp_path / "tokens"))
    token = served.add_name("reader", read=["a"])["Authorization"].split()[1]
    address = f"127.0.0.1:{served.port}"
    with Client(address, token="boss") as boss, Client(address, token=token) as reader:
        boss.txn(then=[put("a", "1", ttl=600), put("b", "1", ttl=600)])
        assert reader.ttl("a") == 600
        with pytest.raises(Forbidden):
            reader.ttl("b")


def test_cli_get_json_includes_the_lease_and_remaining_ttl(db: Client, run: Run) -> None:
    """A pipe still gets the value alone."""
    db.put("a", "1", ttl=600)
    shown = json.loads(run("get", "a", "--json").stdout)
    assert (shown["lease"], shown["left_s"]) == (db.get("a").lease, 600)
    assert run("get", "a").stdout == b"1"


def test_host_and_port_without_a_scheme_are_accepted() -> None:
    """A client with certificates to trust uses TLS there."""
    assert repr(Client("a:1,[::1]:2,https://c")) == "Client('http://a:1,http://[::1]:2,https://c')"
    assert repr(AsyncClient("a:1", ca_file=CERTIFICATE)) == "AsyncClient('https://a:1')"


def test_failed_nonblocking_acquire_does_not_stay_in_the_lock_queue(db: Client) -> None:
    """A failed try leaves no claim, and does not harm the holder, even with the holder's own object."""
    first, second = db.lock("a", ttl=timedelta(minutes=10)), db.lock("a", ttl=600, wait=timedelta(hours=1))
    assert not second.locked()
    assert first.acquire(blocking=False) is True
    assert (second.acquire(blocking=False), first.acquire(blocking=False)) == (False, False)
    assert (first.locked(), second.locked(), db.line("a").waiting) == (True, True, [])
    first.release()
    assert second.acquire() == second
    second.release()
    assert not first.locked()


def test_async_client_has_the_same_convenience_methods(served: Any) -> None:
    """They are awaited, and return the same."""

    async def main() -> None:
        async with AsyncClient(f"127.0.0.1:{served.port}") as db:
            revision = await db.put("a", json=[1], ttl=timedelta(minutes=10))
            assert [entry and entry.json() for entry in await db.get_many(["a", "b"])] == [[1], None]
            assert await db.ttl("a") == 600
            assert await db.delete("a", return_revision=True) == revision + 1
            first, second = db.lock("a", ttl=600), db.lock("a", ttl=600)
            assert [await lock.acquire(blocking=False) for lock in (first, second)] == [True, False]
            assert await second.locked()
            await first.release()
            assert not await second.locked()

    asyncio.run(main())
