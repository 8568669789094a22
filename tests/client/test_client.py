"""The client's calls, against a real server."""

from __future__ import annotations

import copy
import gc
import math
import os
import pickle
import socket
import subprocess
import sys
import threading
import time
import warnings
import weakref
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast

import pytest

from plugins.transport_http_falcon.tests.conftest import CERTIFICATE
from raftkv_client import (
    AsyncClient,
    Client,
    Compacted,
    Conflict,
    Entry,
    InvalidRequest,
    NoSpace,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    Unauthorized,
    Unavailable,
)
from raftkv_client import transactions as t
from raftkv_client.connections import attempts, sockets
from raftkv_client.connections.wire import Response
from raftkv_core import errors as core
from raftkv_testing.deployment import DEADLINE_S, wait_for


def test_client_imports_no_server_code() -> None:
    """A program that only uses the client imports nothing of the server, and asyncio only when needed."""
    code = (
        "import sys; before = set(sys.modules); import raftkv_client; assert 'asyncio' not in sys.modules; "
        "raftkv_client.AsyncClient; print(*{name.partition('.')[0] for name in set(sys.modules) - before})"
    )
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert set(loaded) - sys.stdlib_module_names == {"raftkv_client"}


@pytest.mark.parametrize("key", ["a", "a/../b", "..", "a//b/", "a%2Fb", "a b+c?d#e", "grüß", b"\xff\x00", "\udcff"])
def test_any_key_survives_a_round_trip(db: Client, key: str | bytes) -> None:
    """Keys of any bytes survive a round trip, and the names in lists can be used to read them."""
    revision = db.put(key, "hello", content_type="text/plain")
    entry = db.get(key)
    assert entry is not None
    assert (entry.text, entry.revision, entry.content_type) == ("hello", revision, "text/plain")
    (listed,) = db.range()
    assert listed[:4] == entry[:4]
    assert db.delete(listed.key)
    assert not db.delete(key)
    assert db.get(key) is None


def test_unreferenced_client_is_freed_at_once(db: Client, store_url: str) -> None:
    """Its connections close, too, even if it was not closed and held a lock."""
    client = Client(store_url, timeout=DEADLINE_S)
    with client.lock("a", ttl=60):
        assert client.get("a") is None
    (connection, *_others) = [each for idle in client._pool._idle.values() for each in idle]
    sock = connection.sock
    del client, connection, _others
    wait_for(lambda: sock.fileno() < 0, "the end of its thread")  # it may still be finishing its last round


def test_a_connection_that_was_idle_for_long_is_not_used(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node would close it, perhaps just when a write is sent."""
    monkeypatch.setattr(sockets, "IDLE_S", 0)
    db.put("a", "x")
    (first,) = [each for idle in db._pool._idle.values() for each in idle]
    db.put("a", "y")
    assert first.sock.fileno() < 0


def test_conditional_writes_compare_the_revision(db: Client) -> None:
    """Revision 0 stands for a key that does not exist."""
    first = db.put("a", "1", if_revision=0)
    with pytest.raises(PreconditionFailed):
        db.put("a", "2", if_revision=0)
    second = db.put("a", "2", if_revision=first)
    with pytest.raises(PreconditionFailed) as raised:
        db.delete("a", if_revision=first)
    assert (raised.value.code, raised.value.outcome, raised.value.retryable) == (
        "precondition_failed",
        "not_applied",
        False,
    )
    assert db.delete("a", if_revision=second)


def test_paged_range_is_read_at_one_revision(db: Client, served: Any) -> None:
    """A range of many pages is read as of one revision."""
    for number in range(1_205):
        served.store.put(b"a/%04d" % number, b"x")
    db.put("b", "y")
    found = db.range("a/")
    first = next(found)
    db.delete("a/1204")
    assert [first.key, *(entry.key for entry in found)] == [f"a/{number:04d}" for number in range(1_205)]
    assert [entry.key for entry in db.range(start="a/0002", end="b", reverse=True, limit=2)] == ["a/1203", "a/1202"]
    assert list(db.range("c")) == []


def test_transactions_and_counters(db: Client) -> None:
    """Each operation of a transaction has a result."""
    assert (db.add("pears", 5), db.add("pears", -2)) == (5, 3)
    done = db.txn(
        [t.compare("pears", "value", "=", "3")],
        [t.add("pears", -1), t.put(b"\xff", "sold"), t.get("pears"), t.delete("a", end="b")],
        [t.get("pears")],
    )
    assert done.succeeded
    assert done.results == [2, None, [Entry("pears", b"2", done.revision, "", 1, 3)], 0]
    assert not db.txn([t.compare("pears", "version", "=", 0)], [t.delete("pears")]).succeeded
    db.put("word", "x")
    with pytest.raises(Conflict):
        db.add("word")


def test_infinite_timeout_is_accepted(store_url: str) -> None:
    """An infinite timeout works with a single node, too."""
    with Client(store_url, timeout=math.inf) as db, db.lock("a"):
        assert db.put("a", "x", timeout=1e12) == db.get("a", timeout=math.inf).revision


def test_a_retry_is_applied_once(db: Client, served: Any) -> None:
    """After a lost answer, the client retries with the same idempotency key."""
    served.store.error_once = core.OutcomeUnknown("no outcome within the time")
    assert db.add("visits") == 1
    served.store.error_once = core.OutcomeUnknown("no outcome within the time")
    assert db.put("a", "x")
    assert [(entry.key, entry.version) for entry in db.range()] == [("a", 1), ("visits", 1)]


@pytest.mark.usefixtures("served")
def test_one_client_serves_threads_and_forked_processes(db: Client) -> None:
    """A child process does not use its parent's connections."""
    db.put("a", "parent")
    child = os.fork()
    if child == 0:
        try:
            entry = db.get("a")
            db.put("b", "child")
            os._exit(0 if entry is not None and entry.text == "parent" else 1)
        finally:
            os._exit(1)
    threads = [threading.Thread(target=db.add, args=("n",)) for _ in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert db.add("n", 0) == 20
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert db.get("b") is not None


def test_client_can_be_pickled_and_copied(db: Client) -> None:
    """Clients can be pickled (`Pool.map(db.get, …)`) and copied. Each copy numbers its own writes."""
    assert db.add("n") == 1
    db.close()
    for other in (copy.deepcopy(db), pickle.loads(pickle.dumps(db))):
        with db.lock("a", ttl=600):
            before = db.add("n")
            assert other.add("n") == before + 1
            assert db.add("n") == before + 2
    assert pickle.loads(pickle.dumps(db.get))("n") == db.get("n")
    made = AsyncClient("http://a:1", connections=3, timeout=5)
    assert repr(copy.copy(made)) == repr(made)


def test_credentials_come_from_the_environment(serve: Any, tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a token rotation, the client reads the file again."""
    tokens = tmp_path / "tokens"
    tokens.write_text("one\n")
    mine = tmp_path / "mine"
    mine.write_text("one\n")
    served = serve(token_file=str(tokens))
    monkeypatch.setenv("RAFTKV_URL", f"http://127.0.0.1:{served.port}")
    with pytest.raises(Unauthorized), Client() as nobody:
        nobody.get("a")
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(mine))
    with Client(timeout=DEADLINE_S) as db:
        db.put("a", "x")
        mine.write_text("two\n")
        tokens.write_text("two\n")
        wait_for(lambda: served.get("/v1/kv/a", authorization="Bearer one").status == 401, "the old one is refused")
        assert db.get("a") is not None
    with pytest.raises(Unauthorized), Client(token="another") as other:  # an explicit token wins
        other.get("a")


@pytest.mark.parametrize("token", ["one\n", "one\r\nx-other: header"])
def test_a_token_is_one_line(token: str) -> None:
    """A token cannot inject headers, and errors do not show it."""
    with pytest.raises(ValueError, match="one line") as raised:
        Client(token=token)
    assert "one\n" not in str(raised.value)


@pytest.mark.parametrize("url", ["", ",", "127.0.0.1", "a:0", "a/b:80", "ftp://a", "http://a:x", "http://a/v1"])
def test_invalid_url_is_reported(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error comes before the first request."""
    monkeypatch.setenv("RAFTKV_URL", "http://elsewhere:8080")
    for given in (url, [url], []):
        with pytest.raises(ValueError, match=r"expected|[Pp]ort"):
            Client(given)
    monkeypatch.setenv("RAFTKV_URL", ",")
    with pytest.raises(ValueError, match="expected"):
        Client()


def test_wrong_url_fails_even_without_a_timeout() -> None:
    """Without a time limit, the client only waits for a store that has answered before."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # nobody listens
        db = Client(f"http://127.0.0.1:{silent.getsockname()[1]}", timeout=0.05)
        for waits in (db.watch, db.lock("a").__enter__):
            with pytest.raises(Unavailable, match="nothing answers"):
                waits()


def test_client_leaves_an_unresponsive_node(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node accepts connections but never answers, like one whose processes hang."""
    monkeypatch.setattr(attempts, "ATTEMPT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as still:
        urls = [f"http://127.0.0.1:{port}" for port in (still.getsockname()[1], served.port)]
        with Client(urls, timeout=DEADLINE_S) as db:
            assert db.get("a") is None


def test_slow_response_does_not_reset_the_timeout() -> None:
    """The timeout also ends an answer that arrives byte by byte without end."""

    def drip() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 200 OK\r\n")
            while True:
                connection.sendall(b"x")
                time.sleep(0.02)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        dripping = threading.Thread(target=drip)
        dripping.start()
        with Client(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=0.1) as db, pytest.raises(Unavailable):
            db.get("a")
        dripping.join()


def test_endless_response_times_out() -> None:
    """The timeout also ends an endless answer that arrives faster than it can be read."""
    arrived = iter([b"HTTP/1.1 200 OK\r\n", *[b"x"] * 100])
    connection = SimpleNamespace(
        timeout=0.0, send=bytes, limit=float, sock=SimpleNamespace(recv=lambda _size: next(arrived))
    )
    with pytest.raises(TimeoutError):
        sockets.BlockingPool().round_trip(cast(Any, connection), b"", Response(), 0.0, time.monotonic())


def test_tls_is_checked(serve: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """An untrusted certificate is refused at once, not after the timeout."""
    url = f"https://localhost:{serve(tls_cert_file=CERTIFICATE, tls_key_file=CERTIFICATE).port}"
    with Client(url, ca_file=CERTIFICATE, timeout=DEADLINE_S) as db:
        assert db.put("a", "x") == 1
        assert db.get("a") is not None
    with Client(url, timeout=1e6) as db, pytest.raises(Unavailable, match="certificate"):
        db.get("a")
    monkeypatch.setenv("RAFTKV_CA_FILE", CERTIFICATE)
    with Client(url, timeout=DEADLINE_S) as db:
        assert db.get("a") is not None


def test_bad_input_raises_the_servers_error_code(db: Client) -> None:
    """The error has the server's code."""
    with pytest.raises(InvalidRequest) as raised:
        db.put("", "x")
    assert raised.value.code == "empty_key"
    with pytest.raises(InvalidRequest) as raised:
        db.put("a", b"x" * (8 << 20))
    assert raised.value.code == "value_too_large"


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (core.Refused("no"), Conflict),
        (core.InvalidRequest("wrong"), InvalidRequest),
        (core.Compacted("gone"), Compacted),
        (core.Unavailable("no leader"), Unavailable),
        (core.Overloaded("too much"), Overloaded),
        (core.NoSpace("full"), NoSpace),
        (core.OutcomeUnknown("no outcome"), OutcomeUnknown),
    ],
)
def test_client_errors_match_the_stores_errors(db: Client, served: Any, error: core.RequestError, kind: type) -> None:
    """Each error of the store has its class, code and outcome."""
    served.store.error = error
    with pytest.raises(kind, match=str(error)) as raised:
        db.add("a", timeout=0.2)
    assert type(raised.value) is kind
    assert (raised.value.code, raised.value.outcome, raised.value.retryable) == (
        error.code,
        error.outcome,
        error.retryable,
    )


def test_options_reach_the_store(db: Client, served: Any) -> None:
    """Read levels and times to live are passed on."""
    first = db.put("a", "old", ttl=600)
    assert [entry.lease is not None for entry in db.range("a")] == [True]
    db.put("a", "new")
    entry = db.get("a", revision=first)
    assert entry is not None
    assert entry.text == "old"
    db.get("a", level="stale", min_revision=first)
    what, options = served.store.asked[-1]
    assert (what, options["level"], options["min_revision"]) == ("get", "stale", first)


def test_wrong_key_and_value_types_are_refused(db: Client) -> None:
    """Keys and values of a wrong type are refused at once, alone or among many."""
    wrong: Any = 5
    for ask in (
        lambda: db.put("a", wrong),
        lambda: db.get(wrong),
        lambda: db.put_many({"a": wrong}),
        lambda: list(db.range(wrong)),
    ):
        with pytest.raises(TypeError, match=r"text or bytes, not int: use str\(\)"):
            ask()
    with pytest.raises(TypeError, match="integer"):
        db.add("a", "1")  # type: ignore[arg-type]


def test_garbage_collected_client_closes_its_connections_without_a_warning(store_url: str) -> None:
    """Also as part of a cycle of references, whose objects Python finalizes in any order."""
    cycle: list[Any] = [Client(store_url, timeout=DEADLINE_S)]
    cycle.append(cycle)
    cycle[0].get("a")
    (sock,) = (weakref.ref(each.sock) for idle in cycle[0]._pool._idle.values() for each in idle)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        del cycle
        gc.collect()
    assert (sock(), [str(each.message) for each in caught]) == (None, [])
