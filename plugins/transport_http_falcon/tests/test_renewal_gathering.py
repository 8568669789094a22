"""Periodic lease renewals of different connections wait for each other."""

import http.client
import json
from contextlib import ExitStack, closing

import pytest

from raftkv_client import Client
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.support.renewals import HeldWindow


class Program:
    """A client with one connection, on which it has renewed its lease once."""

    def __init__(self, port, headers=None):
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)
        self._headers = {"Content-Type": "application/json", **(headers or {})}
        self.send("POST", "/v1/leases?ttl_s=600")
        self.lease = json.load(self._connection.getresponse())["lease"]
        self.send_renewal()
        assert self.read_status() == 200

    def send(self, method, path, body=None):
        self._connection.request(method, path, body, self._headers)

    def send_renewal(self, query=""):
        self.send("POST", f"/v1/leases/{self.lease}{query}")

    def read_status(self):
        with self._connection.getresponse() as response:
            response.read()
            return response.status

    def close(self):
        self._connection.close()


@pytest.fixture
def window(monkeypatch):
    return HeldWindow(monkeypatch)


def test_periodic_renewals_wait_on_both_routes(served, window):
    """They are proposed only after the wait, so each is in the log before its response."""
    with closing(Program(served.port)) as one, closing(Program(served.port)) as other:
        served.call(window.advance_clock)
        commands_before = len(served.store.commands)
        one.send_renewal()
        other.send("POST", "/v1/leases/keepalive", json.dumps({"leases": [other.lease]}))
        wait_for(lambda: window.wait_count == 2, "two waiting renewals")
        assert len(served.store.commands) == commands_before

        served.call(window.release)
        assert (one.read_status(), other.read_status()) == (200, 200)
        assert len(served.store.commands) == commands_before + 2


def test_renewal_does_not_wait_with_a_short_timeout_or_after_another_request(served, window):
    served.call(window.release)
    with closing(Program(served.port)) as program:
        served.call(window.advance_clock)
        program.send_renewal("?timeout_s=1.9")
        assert program.read_status() == 200

        served.call(window.advance_clock)
        program.send("PUT", "/v1/kv/a", "1")
        assert program.read_status() == 204
        program.send_renewal()
        assert program.read_status() == 200
    assert window.wait_count == 0


def test_first_renewal_of_a_lock_does_not_wait_on_an_idle_connection(served, window):
    """After a long time in the queue, a client renews its lock before it starts work, on any of its connections."""
    served.call(window.release)
    with closing(Program(served.port)) as program:
        served.call(window.advance_clock)
        lease = served.request("POST", "/v1/locks/job?ttl_s=600").json()["lease"]
        program.send("POST", "/v1/leases/keepalive", json.dumps({"leases": [lease]}))
        assert program.read_status() == 200
    assert window.wait_count == 0


def test_failed_renewals_do_not_affect_another_user(serve, window):
    """Of the renewals that wait together, one has lost its client, and one is refused."""
    served = serve(access="names")
    with ExitStack() as stack:
        gone, removed, innocent = (
            stack.enter_context(closing(Program(served.port, served.add_name(name, write=[f"{name}/*"]))))
            for name in ("gone", "removed", "innocent")
        )
        served.call(window.advance_clock)
        for program in (gone, removed, innocent):
            program.send_renewal()
        wait_for(lambda: window.wait_count == 3, "three waiting renewals")
        gone.close()
        served.remove_name("removed")

        served.call(window.release)
        assert (removed.read_status(), innocent.read_status()) == (401, 200)


def test_renewals_of_an_embedded_store_never_wait(served, window):
    """The same calls do wait at a server."""
    served.call(window.release)
    for url, wait_count in (("memory:", 0), (f"http://127.0.0.1:{served.port}", 1)):
        with Client(url) as db, db.lease(ttl=600) as lease:
            assert db.keep_alive(lease)
            served.call(window.advance_clock)
            assert db.keep_alive(lease)
        assert window.wait_count == wait_count
