"""Locks, elections and semaphores over HTTP."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_server.locks import CLAIMS_MAX
from raftkv_testing.deployment import DEADLINE_S, wait_for


@pytest.mark.parametrize("kind", ["locks", "elections"])
def test_waiter_gets_the_released_lock_with_a_higher_token(served: Any, kind: str) -> None:
    """All clients can see the holder. The waiter gets the lock next, with a higher token."""
    first = served.request("POST", f"/v1/{kind}/a%2Fb?ttl_s=60&holder=anna").json()
    assert (first["name"], first["holder"], first["address"], first["ttl_s"]) == ("a/b", "anna", "127.0.0.1", 60)
    held = served.request("POST", f"/v1/{kind}/a%2Fb?holder=ben").assert_problem(409, "held")
    assert "'a/b' is held by anna at 127.0.0.1" in held["detail"]
    assert held["retryable"]
    answers: list[Any] = []
    waiting = threading.Thread(
        target=lambda: answers.append(served.request("POST", f"/v1/{kind}/a%2Fb?holder=ben&wait_s=100"))
    )
    waiting.start()
    wait_for(lambda: served.get(f"/v1/{kind}/a%2Fb").json()["waiting"], "the second claim waits")
    there = served.get(f"/v1/{kind}/a%2Fb").json()
    assert [row["holder"] for row in there["holders"] + there["waiting"]] == ["anna", "ben"]
    assert served.request("DELETE", f"/v1/{kind}/a%2Fb?lease={first['lease']}").status == 204
    waiting.join()
    second = answers[0].json()
    assert second["token"] > first["token"]
    assert served.get(f"/v1/{kind}/a%2Fb?after={first['token']}&wait_s=100").json()["holders"][0]["holder"] == "ben"
    served.request("DELETE", f"/v1/{kind}/a%2Fb?lease={first['lease']}").assert_problem(404, "claim_not_found")


def test_lock_waiter_is_removed_from_the_queue_when_it_disconnects(served: Any) -> None:
    """If a waiter disconnects, its claim is removed. Otherwise it would get the lock later, and block the others."""
    first = served.request("POST", "/v1/locks/a?ttl_s=600").json()
    with served.connect() as connection:
        connection.sendall(
            b"POST /v1/locks/a?ttl_s=600&wait_s=1000 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
        )
        wait_for(lambda: served.get("/v1/locks/a").json()["waiting"], "the claim waits")
    assert served.request("DELETE", f"/v1/locks/a?lease={first['lease']}").status == 204
    assert served.request("POST", f"/v1/locks/a?wait_s={DEADLINE_S / 2}").status == 200


def test_lock_waiter_with_an_idempotency_key_keeps_its_queue_position_at_shutdown(served: Any) -> None:
    """With an idempotency key, the client can continue elsewhere. Other claims are removed."""
    first = served.request("POST", "/v1/locks/a?ttl_s=600").json()

    def ask(holder: str) -> Any:
        headers = {"Idempotency-Key": holder} if holder == "back" else {}
        return served.request("POST", f"/v1/locks/a?ttl_s=600&wait_s=1000&holder={holder}", headers=headers)

    def line() -> list[str]:
        return [row["holder"] for row in served.get("/v1/locks/a").json()["waiting"]]

    with ThreadPoolExecutor() as pool:
        waiting = []
        for place, holder in enumerate(["away", "back", "last"], 1):
            waiting.append(pool.submit(ask, holder))
            wait_for(lambda place=place: len(line()) == place, f"{holder} waits")
        served.call(lambda: [each.shutdown() for each in list(served.state.connections)])
        for each in waiting:
            each.result().assert_problem(503, "unavailable")
        wait_for(lambda: line() == ["back"], "the others to be removed")
        later = pool.submit(ask, "later")
        wait_for(lambda: line() == ["back", "later"], "another one waits")
        again = pool.submit(ask, "back")
        served.request("DELETE", f"/v1/locks/a?lease={first['lease']}")
        lease = again.result().json()["lease"]
        served.request("DELETE", f"/v1/locks/a?lease={lease}")
        assert later.result().json()["holder"] == "later"


def test_semaphore_has_a_fixed_slot_count_and_no_fencing_tokens(served: Any) -> None:
    """All claims must give the same number of places."""
    served.request("POST", "/v1/semaphores/a").assert_problem(400, "bad_parameter")
    for _ in range(2):
        place = served.request("POST", "/v1/semaphores/a?holders=2")
        assert place.status == 200
        assert "token" not in place.json()
    served.request("POST", "/v1/semaphores/a?holders=2").assert_problem(409, "held")
    assert len(served.get("/v1/semaphores/a").json()["holders"]) == 2


@pytest.mark.parametrize(
    ("method", "path", "code"),
    [
        ("POST", "/v1/locks/", "empty_name"),
        ("POST", "/v1/locks/%FF", "bad_name"),
        ("POST", f"/v1/locks/{'x' * 4_096}", "name_too_long"),
        ("POST", "/v1/locks/a?holders=2", "unknown_parameter"),
        ("POST", f"/v1/locks/a?holder={'x' * 300}", "bad_parameter"),
        ("DELETE", "/v1/locks/a", "bad_parameter"),
    ],
)
def test_invalid_lock_request_proposes_nothing(served: Any, method: str, path: str, code: str) -> None:
    """Invalid requests propose nothing."""
    served.request(method, path, b"").assert_problem(400, code)
    assert served.store.commands == []


def all_pages(served: Any) -> list[Any]:
    pages = [served.get("/v1/locks")]
    while "next" in pages[-1].json():
        pages.append(served.get(pages[-1].json()["next"]))
    return pages


def apply(served: Any, command: bytes) -> None:
    assert not served.call(lambda: served.store.apply(command)).status


def test_lock_list_is_complete_even_if_one_lock_has_too_many_keys(served: Any) -> None:
    """Whoever may take a lock may write keys below its name. The list reports that name, and goes on."""
    keys = [b"locks/m/%d" % number for number in range(CLAIMS_MAX + 1)]
    for at in range(0, len(keys), 1_000):
        apply(served, commands.txn([], [commands.op_put(key, b"") for key in keys[at : at + 1_000]]))
    for name in "az":
        served.request("POST", f"/v1/locks/{name}?ttl_s=600")
    first, crowded, last = [row for page in all_pages(served) for row in page.json()["names"]]
    assert (len(first["holders"]), len(last["holders"])) == (1, 1)
    assert "delete keys below 'locks/m/'" in crowded["problem"]


def test_lock_list_stays_small_with_large_claims(served: Any) -> None:
    """A page ends when it has read enough, and shows only the beginning of each value."""
    for lease, name in enumerate(b"abcdef" + b"z" * 11, 1):
        put = commands.op_put(b"locks/%c/%x" % (name, lease), b"\1" * (1 << 20), lease=lease, ttl_ms=600_000)
        apply(served, commands.txn([], [put]))
    pages = all_pages(served)
    assert [[row["name"] for row in page.json()["names"]] for page in pages] == [[*"abcd"], [*"efz"]]
    assert pages[0].json()["names"][0]["holders"][0]["holder"] == "\1" * 1_024
    assert "too large" in pages[1].json()["names"][-1]["problem"]
    assert "too large" in served.get("/v1/locks/z").assert_problem(429, "overloaded")["detail"]
