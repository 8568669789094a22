"""The client offers what the data routes accept, and both clients offer the same."""

from __future__ import annotations

import inspect
from contextlib import suppress
from datetime import timedelta
from urllib.parse import parse_qs, urlsplit

from raftkv_transport_http_falcon.serving.routes import ROUTES

from raftkv_client import AsyncClient, AsyncWatch, Client, Conflict, Watch
from raftkv_client.connections import retry_loop

SENT_WITH_EVERY_CALL = {"timeout_s", "idempotency-key"}
LEFT_OUT = {
    "GET /v1/kv/{key}": {"if-match", "if-none-match"},  # they serve HTTP caches
    "DELETE /v1/kv/{key}": {"if-none-match"},  # deleting a key that must not exist does nothing
    "GET /v1/kv": {"delimiter"},  # folders are for people: `raftkv ls` and the console
    "GET /v1/locks/{name}": {"wait_s", "after"},  # a watch follows a lock's keys
    "GET /v1/elections/{name}": {"wait_s", "after"},
    "GET /v1/semaphores/{name}": {"wait_s", "after"},
    # The client follows the links to further pages, which have these parameters.
    "GET /v1/history/{key}": {"before"},
    "GET /v1/revert": {"revision", "start"},
    "POST /v1/revert": {"start"},
    "GET /v1/usage": {"after"},
}
ROUTES_LEFT_OUT = {
    # These serve the command line and the console.
    *("GET /v1/search", "GET /v1/export", "POST /v1/import", "POST /v1/revision", "GET /v1/leases"),
    *("GET /v1/locks", "GET /v1/elections", "GET /v1/semaphores"),
    "DELETE /v1/kv",  # `delete_range` uses transactions, which it can retry safely
    "GET /v1/watch",  # `watch` polls /v1/changes, which it can continue at another node
}


def use_every_option(db):
    revision = db.put("a", "1", if_revision=0)
    db.put("a", "2", if_revision=revision, ttl=60)
    reading = {"level": "stale", "min_revision": revision, "max_lag": 60}
    db.get("a", **reading)
    db.get("a", revision=revision)
    db.ttl("a")
    list(db.range("a", after="a", reverse=True, keys_only=True, **reading))
    db.count(start="a", end="b", revision=revision)
    db.watch("a", after=0, previous=True).wait(0)
    db.watch(start="a", end="b", after=0).wait(0)
    db.history("a", limit=1)
    with suppress(Conflict):  # the test's store may not record times
        db.revision_at(timedelta(0))
    db.put("b", "")
    db.revert(db.plan_revert("b", revision))
    db.delete("n", if_revision=db.put("n", str(db.add("n"))))
    with db.lease() as lease:
        db.put("leased", "", lease=lease)
    for kind, claim in (
        ("locks", db.lock("x", wait=1, holder="me", shared=True)),
        ("elections", db.elect("x", "me", wait=1)),
        ("semaphores", db.semaphore("x", 2, wait=1, holder="me")),
    ):
        with claim:
            db.line("x", kind=kind)
    db.set_quota("q/", keys_max=1)
    db.remove_quota("q/")
    db.usage("q/")


def test_client_offers_every_parameter_of_the_data_routes(served, db, monkeypatch):
    """A new parameter needs a place in the client, or in the list of those that it leaves out on purpose."""
    requests = []
    initialize = retry_loop.Call.__init__

    def record(call, request, *arguments, **options):
        requests.append(request)
        initialize(call, request, *arguments, **options)

    monkeypatch.setattr(retry_loop.Call, "__init__", record)
    use_every_option(db)

    missing = {}
    for route in (each for each in ROUTES if ".keyspace." in each.resource.__module__ and each.listener == "http"):
        fixed_part, has_variable, _name = route.path.partition("{")
        for method, operation in route.methods.items():
            name = f"{method} {route.path}"
            sent = set(SENT_WITH_EVERY_CALL)
            for request in requests:
                url = urlsplit(request.target)
                matches = url.path.startswith(fixed_part) if has_variable else url.path == route.path
                if matches and request.method == method:
                    sent |= {*parse_qs(url.query, keep_blank_values=True), *(request.headers or ())}
            accepted = {parameter.partition(".")[0].lower() for parameter in operation.parameters}
            if method != "HEAD" and name not in ROUTES_LEFT_OUT and accepted - sent:
                missing[name] = accepted - sent
    assert missing == LEFT_OUT


def parameters_by_method(kind):
    methods = inspect.getmembers(kind, inspect.isfunction)
    return {name: inspect.signature(method).parameters for name, method in methods if not name.startswith("_")}


def test_both_clients_have_the_same_methods_and_parameters():
    assert parameters_by_method(AsyncClient) == parameters_by_method(Client)
    assert parameters_by_method(AsyncWatch)["wait"] == parameters_by_method(Watch)["wait"]
