"""Both clients get away from hung, failing and impaired members, also behind one address."""

from __future__ import annotations

import asyncio
import gc
import inspect
import socket
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from raftkv_client import AsyncClient, Client, InvalidRequest, OutcomeUnknown, Unavailable
from raftkv_client.background import failover_probes
from raftkv_client.connections import (
    address_failover,
    blocking_pool,
    happy_eyeballs,
    hedging,
    retry_loop,
    retry_rules,
)
from raftkv_client.steps import keepalive, leases, pagination
from raftkv_core import commands
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.client.answers import NO_LEADER
from tests.support.commands import said_here
from tests.support.waiting import until

TTL_S = 600


class Balancer(ThreadingHTTPServer):
    """A fake address in front of a served store. Each connection leads to a member with a state of its own."""

    request_queue_size = 64

    def __init__(self, store_port, states):
        super().__init__(("127.0.0.1", 0), Member)
        self.store_port, self.url = store_port, f"127.0.0.1:{self.server_port}"
        self.states = list(states)
        """For new connections; the last one repeats."""
        self.members, self.requests = [], []
        self.may_respond = threading.Event()

    def set_open_connections(self, state):
        for member in self.members:
            member.state = state


class Member(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        states = self.server.states
        self.state = states.pop(0) if len(states) > 1 else states[0]
        self.server.members.append(self)
        with suppress(ConnectionError):  # the client has given up on this connection
            super().handle()

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests.append(self.state)
        if self.state == "slow":
            wait_for(lambda: len(self.server.requests) >= 3, "two retries")
        if self.state == "overloaded":
            self.server.may_respond.wait(DEADLINE_S)
        if self.state == "failing":
            self.respond(503, {"content-length": len(NO_LEADER.body)}, NO_LEADER.body)
        elif self.state != "hung":
            with closing(HTTPConnection("127.0.0.1", self.server.store_port)) as store:
                store.request(self.command, self.path, body or None, dict(self.headers))
                response = store.getresponse()
                self.respond(response.status, response.headers, response.read())

    do_PUT = do_POST = do_DELETE = do_GET

    def respond(self, status, headers, body):
        if self.state == "loses responses":
            self.close_connection = True
            return
        if isinstance(self.state, int):  # a proxy's own error page
            status, headers, body = self.state, {"content-length": 0}, b""
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        if self.state == "impaired":
            self.send_header("Raftkv-Impaired", "slow_disk")
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def balance(served):
    with ExitStack() as stack:

        def start(*states):
            balancer = stack.enter_context(Balancer(served.port, states))
            threading.Thread(target=balancer.serve_forever, args=(0.01,)).start()
            stack.callback(balancer.shutdown)
            return balancer

        yield start


@pytest.fixture
def short_attempts(monkeypatch):
    monkeypatch.setattr(retry_loop, "ATTEMPT_S", 0.1)
    monkeypatch.setattr(retry_loop, "REFUSAL_S", 0.0)


@pytest.fixture(params=[Client, AsyncClient])
def use(request):
    """Runs a coroutine function with each kind of client."""

    async def main(urls, work):
        client = request.param(urls, timeout=DEADLINE_S)
        try:
            return await work(client)
        finally:
            await resolve(client.close())

    return lambda urls, work: asyncio.run(main(urls, work))


async def resolve(result):
    return await result if inspect.isawaitable(result) else result


async def count_to_eight(client):
    assert [await resolve(client.add("n")) for _ in range(8)] == [*range(1, 9)]


@pytest.mark.parametrize("state", ["hung", "failing"])
@pytest.mark.usefixtures("short_attempts")
def test_requests_fail_over_behind_a_load_balancer(balance, use, state):
    """A bad connection gets one request, even if the balancer chooses the bad member twice."""
    balancer = balance(state, state, "healthy")
    use(balancer.url, count_to_eight)
    assert balancer.requests.count(state) <= 2


@pytest.mark.parametrize("state", ["hung", "failing", "impaired"])
@pytest.mark.usefixtures("short_attempts")
def test_requests_fail_over_to_another_dns_record(balance, use, monkeypatch, state):
    """The first record accepts connections, but the client does not stay there."""
    bad, good, look_up = balance(state), balance("healthy"), socket.getaddrinfo

    def with_two_records(host, port, *rest, **options):
        ports = [bad.server_port, good.server_port] if port == bad.server_port else [port]
        return [record for each in ports for record in look_up(host, each, *rest, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", with_two_records)
    monkeypatch.setattr(happy_eyeballs, "NEXT_S", DEADLINE_S)
    use(bad.url, count_to_eight)
    assert bad.requests
    assert good.requests


@pytest.mark.usefixtures("short_attempts")
def test_slow_request_succeeds_even_if_its_retries_hang(balance, use):
    """Retries do not cut off the only attempt that will succeed."""
    assert use(balance("slow", "hung").url, lambda client: resolve(client.add("n"))) == 1


@pytest.mark.parametrize("state", ["hung", "failing"])
@pytest.mark.usefixtures("short_attempts")
def test_locks_watches_and_views_fail_over(balance, use, served, db, monkeypatch, state):
    """A claim, its renewals, a watch and a view all continue when their connections go bad."""
    monkeypatch.setattr(keepalive, "RENEWALS", 10_000)
    monkeypatch.setattr(pagination, "WAIT_S", 0.05)
    balancer = balance(state, "healthy")

    async def work(client):
        is_async = isinstance(client, AsyncClient)
        held = await resolve(client.lock("a", ttl=TTL_S, wait=0).acquire())
        view, watch = client.view("k", interval=0.05), client.watch("k")
        if is_async:
            await asyncio.gather(view.begin(), watch.begin())
        renewal = commands.lease_keepalive([int(held.lease, 16)])
        await until(lambda: renewal in served.store.commands)
        balancer.set_open_connections(state)
        renewals = served.store.commands.count(renewal)
        for value in "12":
            await resolve(view.wait_for(db.put("k", value)))
            assert (await anext(watch) if is_async else next(watch)).text == value
        await until(lambda: served.store.commands.count(renewal) > renewals + 1)
        await resolve(view.close())
        await resolve(held.release())

    use(balancer.url, work)


@pytest.mark.parametrize(
    ("tokens", "call"),
    [
        pytest.param(8, lambda client: client.put("k", b"x" * 900_000), id="large"),
        pytest.param(8, lambda client: client.set_quota("k", keys_max=1), id="set_quota"),
        pytest.param(8, lambda client: client.remove_quota("k"), id="remove_quota"),
        pytest.param(0, lambda client: client.add("n"), id="without tokens"),
    ],
)
@pytest.mark.usefixtures("short_attempts")
def test_non_idempotent_request_waits_for_its_late_response(balance, use, monkeypatch, tokens, call):
    """An upload, a write whose copy could undo a newer one, and a request beyond the budget are sent once."""
    balancer, take, decisions = balance("overloaded"), hedging.RepeatBudget.take, []

    def record_decision(*arguments):
        decisions.append(take(*arguments))
        if len(decisions) == 2:
            balancer.may_respond.set()
        return decisions[-1]

    monkeypatch.setattr(hedging, "clock", lambda: 0.0)
    monkeypatch.setattr(failover_probes, "start_daemon", lambda _probe: None)
    monkeypatch.setattr(hedging, "TOKENS_MAX", tokens)
    monkeypatch.setattr(hedging.RepeatBudget, "take", record_decision)
    use(balancer.url, lambda client: resolve(call(client)))
    assert (balancer.requests, set(decisions)) == (["overloaded"], {False})


@pytest.mark.parametrize("status", [500, 524])
def test_proxy_error_after_a_write_raises_outcome_unknown(balance, use, db, status):
    """The write is not repeated, and a read raises the same error as for any other foreign response."""
    url = balance(status).url
    with pytest.raises(OutcomeUnknown) as raised:
        use(url, lambda client: resolve(client.add("n")))
    assert (raised.value.outcome, raised.value.retryable, db.get("n").value) == ("unknown", False, b"1")
    with pytest.raises(InvalidRequest):
        use(url, lambda client: resolve(client.get("n")))


def test_closed_client_is_freed(balance, use):
    """No cache keeps its node, whose TLS context can take a megabyte."""

    async def work(client):
        await resolve(client.get("k"))
        return weakref.ref(client._operations.nodes.current.routes)

    reference = use(balance("healthy").url, work)
    gc.collect()
    assert reference() is None


def test_upload_bandwidth_estimate_excludes_round_trip_time(balance, monkeypatch):
    """A distant member's link can still be fast."""
    monkeypatch.setattr(failover_probes, "start_daemon", lambda probe: probe())
    monkeypatch.setattr(failover_probes, "clock", iter([0, DEADLINE_S]).__next__)
    monkeypatch.setattr(failover_probes, "UPLINK_TIMEOUT_S", DEADLINE_S)
    with Client(balance("healthy").url) as client:
        nodes = client._operations.nodes
        nodes.repeats.uplink.probe(nodes.repeats.uplink)
    assert nodes.repeats.uplink.byte_s == (DEADLINE_S - nodes.current.round_trip_s) / failover_probes.PADDING_BYTES


def test_no_background_thread_starts_in_a_uwsgi_master(monkeypatch):
    """A thread in the master could make its workers hang."""
    started = []
    monkeypatch.setattr(failover_probes, "is_uwsgi_master", lambda: True)
    monkeypatch.setattr(failover_probes, "start_daemon", started.append)
    failover_probes.start_uplink_probe(None, hedging.Uplink())
    assert not started


@pytest.mark.parametrize(("status", "is_measured"), [(404, True), (403, True), (502, False)])
def test_upload_bandwidth_is_measured_even_if_a_proxy_blocks_the_livez_path(
    balance, monkeypatch, status, is_measured
):
    """Only a proxy that cannot reach its backend says nothing about the link."""
    monkeypatch.setattr(failover_probes, "start_daemon", lambda probe: probe())
    monkeypatch.setattr(failover_probes, "UPLINK_TIMEOUT_S", DEADLINE_S)
    with Client(balance(status).url) as client:
        uplink = client._operations.nodes.repeats.uplink
        uplink.probe(uplink)
    assert (uplink.byte_s != float("inf")) is is_measured


@pytest.mark.usefixtures("short_attempts")
def test_large_write_on_a_fast_link_fails_over_from_a_hung_member(balance, use, db, monkeypatch):
    """The write does not wait for as long as a slow link would need."""
    monkeypatch.setattr(hedging, "SLOW_LINK_BYTES_PER_S", 1)
    monkeypatch.setattr(hedging, "UPLOAD_SHARE_MAX", 2)
    use(balance("hung", "healthy").url, lambda client: resolve(client.put("k", b"x" * 20_000)))
    assert db.get("k").value == b"x" * 20_000


@pytest.mark.usefixtures("short_attempts")
def test_successful_hedged_requests_do_not_consume_the_hedging_budget(balance, use, monkeypatch):
    """A client with one token leaves a hung member again and again."""
    monkeypatch.setattr(hedging, "clock", lambda: 0.0)
    monkeypatch.setattr(hedging, "TOKENS_MAX", 1)
    monkeypatch.setattr(hedging, "QUICK_WIN_S", 0.0)
    balancer = balance("hung", "healthy")

    async def work(client):
        for count in (1, 2, 3):
            assert await resolve(client.add("n")) == count
            balancer.set_open_connections("hung")

    use(balancer.url, work)


def test_client_returns_to_a_recovered_member(balance, use, monkeypatch):
    """It stays away while the first URL is impaired, failing or only briefly healthy."""
    near, far, now = balance("impaired"), balance("healthy"), time.monotonic() + 1e9
    monkeypatch.setattr(failover_probes, "clock", lambda: now)
    monkeypatch.setattr(failover_probes, "start_daemon", lambda check: check())
    states = ["impaired", "healthy", "healthy", "failing", "healthy", "impaired", *["healthy"] * 6]

    async def work(client):
        nonlocal now
        await resolve(client.add("n"))
        for state in states:
            near.states, now = [state], now + 6
            await resolve(client.add("n"))

    use([near.url, far.url], work)
    assert len(far.requests) == len(states) - 3


def test_client_does_not_keep_returning_to_a_ready_member_that_fails_requests(balance, use, monkeypatch):
    """A member that passes its check but fails the first request after the return is not tried at every check."""
    near, far, now = balance("impaired"), balance("healthy"), time.monotonic() + 1e9
    monkeypatch.setattr(failover_probes, "clock", lambda: now)
    monkeypatch.setattr(failover_probes, "start_daemon", lambda check: check())

    async def work(client):
        nonlocal now
        await resolve(client.add("n"))
        for _ in range(3):
            near.states, now = ["healthy", "failing"], now + 6
            await resolve(client.add("n"))

    use([near.url, far.url], work)
    assert near.requests.count("failing") == 1


def test_client_switches_url_when_a_member_is_impaired(balance, use):
    """Its response is used, and it gets no further request."""
    members = [balance("impaired"), balance("impaired"), balance("healthy")]
    use([each.url for each in members], count_to_eight)
    assert [len(each.requests) for each in members] == [1, 1, 6]


def test_client_reconnects_when_a_member_is_impaired(balance, use):
    """Behind one address, the client reconnects until it has a healthy member."""
    balancer = balance("impaired", "impaired", "healthy")
    use(balancer.url, count_to_eight)
    assert (balancer.requests, len(balancer.members)) == (["impaired"] * 2 + ["healthy"] * 6, 3)


@pytest.mark.parametrize(("urls", "connections"), [(1, 5), (3, 3)])
def test_client_keeps_its_connection_if_all_members_are_impaired(balance, use, monkeypatch, urls, connections):
    """The client stops switching members after one round."""
    monkeypatch.setattr(address_failover, "BACKOFF_S", TTL_S)
    members = [balance("impaired") for _ in range(urls)]
    use([each.url for each in members], count_to_eight)
    assert sum(len(each.members) for each in members) == connections


def test_reconnects_back_off_while_members_stay_impaired():
    """A long impairment costs one move a minute, and a later one is left at once."""
    budget = address_failover.MoveBudget(2)
    moves = [now for now in (*range(200), 300, 301, 302) if budget.take(now)]
    assert moves == [0, 1, 6, 16, 36, 76, 136, 196, 300, 301]


def test_failed_release_is_completed_after_the_outage(balance, use, db, caplog):
    """The caller continues, one warning is logged, and the lock is free long before its time to live is over."""
    balancer = balance("healthy")

    async def work(client):
        held = await resolve(client.lock("a", ttl=TTL_S).acquire())
        balancer.states = ["failing"]
        balancer.set_open_connections("failing")
        client._operations.timeout = 0.01
        await resolve(held.release())
        await until(lambda: balancer.requests.count("failing") >= 3)
        assert db.lock("a").locked()
        client._operations.timeout, balancer.states = DEADLINE_S, ["healthy"]
        await until(lambda: "can be released again" in caplog.text and not db.lock("a").locked())

    use(balancer.url, work)
    assert caplog.text.count("'a' is not released yet") == 1


def test_lock_request_with_unknown_outcome_is_released_after_the_outage(balance, use, db, monkeypatch):
    """The store granted a lock whose caller never got the response."""
    balancer = balance("loses responses")

    async def work(client):
        with monkeypatch.context() as patches:
            patches.setattr(retry_loop, "retry_window_s", lambda *_timeout, **_facts: 0.0)
            with pytest.raises(OutcomeUnknown):
                await resolve(client.lock("a", ttl=TTL_S, wait=0).acquire())
        assert db.lock("a").locked()
        balancer.states = ["healthy"]
        await until(lambda: not db.lock("a").locked())

    use(balancer.url, work)


async def take_lock(client):
    await resolve(client.get("opens a connection"))
    held = await resolve(client.lock("a/é", ttl=TTL_S, holder='"zoë"').acquire())
    await resolve(held.release())
    return held.token


@pytest.mark.parametrize("urls", [1, 2])
@pytest.mark.usefixtures("short_attempts")
def test_lock_wait_without_a_timeout_fails_over_from_a_hung_node(balance, use, monkeypatch, urls):
    """The claim never reaches the queue, so the client repeats it elsewhere."""
    monkeypatch.setattr(retry_loop, "PROBE_INTERVAL_S", 0.2)
    members = [balance("healthy"), balance("healthy")][:urls]

    async def work(client):
        await resolve(client.get("opens a connection"))
        members[0].set_open_connections("hung")
        members[0].states = ["healthy" if urls == 1 else "hung"]
        held = await resolve(client.lock("a", ttl=TTL_S).acquire())
        assert not held.lost
        await resolve(held.release())

    use([each.url for each in members], work)


@pytest.mark.parametrize("claims_max", [1, 32])
def test_lock_waiter_keeps_its_queue_position_while_it_probes_the_node(
    use, db, served, store_url, monkeypatch, claims_max
):
    """The waiter gets the lock with its first claim, also if that is granted during a probe."""
    probe, results, tokens = leases.Claim._may_be_queued, [], []
    held = db.lock("a/é", ttl=TTL_S, wait=0).acquire()

    def record_probe(claim, holder):
        if not tokens:
            wait_for(lambda: db.line("a/é").waiting, "the claim")
            tokens.append(max(entry.revision for entry in db.range("locks/")))
        if len(results) == 2:
            held.release()
        results.append((yield from probe(claim, holder)))
        return results[-1]

    monkeypatch.setattr(retry_loop, "PROBE_INTERVAL_S", 0.02)
    monkeypatch.setattr(leases, "_PROBE_CLAIMS_MAX", claims_max)
    monkeypatch.setattr(leases.Claim, "_may_be_queued", record_probe)
    assert [use(store_url, take_lock)] == tokens
    assert all(results)


def call_with_hung_first_handshake(function):
    """Return the result of `function(url)`. The URL's first connection hangs, and later ones respond without TLS."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as thread, ExitStack() as peers:
        server.settimeout(0.05)
        call, accepted = thread.submit(function, f"https://127.0.0.1:{server.getsockname()[1]}"), 0
        while not call.done():
            with suppress(TimeoutError, ConnectionError):
                peer = peers.enter_context(server.accept()[0])
                accepted += 1
                if accepted > 1:
                    peer.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        return call.result()


@pytest.mark.usefixtures("short_attempts")
def test_first_request_is_retried_after_a_hung_tls_handshake(use, monkeypatch):
    """A new client reaches the second member behind its address, which here turns out not to speak TLS."""
    monkeypatch.setattr(retry_rules, "REFUSED_S", 0.0)
    with pytest.raises(Unavailable) as raised:
        call_with_hung_first_handshake(lambda url: use(url, lambda client: resolve(client.get("k"))))
    assert raised.value.code == "wrong_address"


def test_command_reconnects_after_a_hung_tls_handshake(monkeypatch):
    """A command reaches the second member behind its address, and so learns that the address needs `http://`."""
    monkeypatch.setattr(blocking_pool, "ATTEMPT_S", 0.1)
    result = call_with_hung_first_handshake(lambda url: said_here("get", "k", "--url", url))
    assert "http://" in result.stderr


@pytest.mark.usefixtures("short_attempts")
def test_slow_dns_look_up_is_not_cut_off(use, served, monkeypatch):
    """A resolver whose first server is down takes longer than an attempt may be silent."""
    look_up = socket.getaddrinfo

    def look_up_slowly(host, *rest, **options):
        if not options.get("flags"):
            time.sleep(0.3)
        return look_up(host, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up_slowly)
    monkeypatch.setattr(retry_rules, "REFUSED_S", 0.0)
    assert use(f"localhost:{served.port}", lambda client: resolve(client.add("n"))) == 1
