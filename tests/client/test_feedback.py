"""The client logs what it does, and its failed or empty results are false."""

from __future__ import annotations

import re
import socket

import pytest

from raftkv_client import AsyncClient, Client
from raftkv_client.cli.confirm_changes import Difference, print_differences
from raftkv_client.transactions import compare


def test_request_attempts_and_failovers_are_logged(served, store_url, caplog):
    """Each line has the node, the outcome, the attempt and the time, and neither a value nor a token."""
    caplog.set_level("DEBUG", "raftkv_client")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        dead = f"http://127.0.0.1:{closed.getsockname()[1]}"
        with Client([dead, store_url], token="secret") as db:
            db.put("a", "secret")
            db.add("n", 4711)
            db.get("b")
    ours = [each for each in caplog.records if each.name == "raftkv_client"]
    assert [re.sub(r"[\d.]+ ms$", "TIME", f"{each.levelname} {each.message}") for each in ours] == [
        f"DEBUG PUT /v1/kv/a at {dead}: no answer (ConnectionRefusedError), attempt 1, TIME",
        f"INFO switching from {dead} to {store_url}: unreachable",
        f"DEBUG PUT /v1/kv/a at {store_url}: 204, attempt 2, TIME",
        f"DEBUG POST /v1/counters/n at {store_url}: 200, attempt 1, TIME",
        f"DEBUG GET /v1/kv/b at {store_url}: 404 key_not_found, attempt 1, TIME",
    ]


def test_failed_or_empty_results_are_false(db):
    """A transaction with a lost fence, a free lock's line, a plan without changes and an empty range are false."""
    revision = db.put("a", "1")
    with db.lock("order") as lock:
        fence = lock.fence
        assert db.txn([fence])
        assert db.line("order")
    assert not db.txn([fence])
    assert not db.line("order")
    assert not db.plan_revert("a", revision)
    assert not db.range("b")
    db.put("a", "2")
    assert db.plan_revert("a", revision)


def test_truth_test_of_a_range_consumes_no_key(db):
    """Like a list, a range with keys is true both before and after a loop over it."""
    db.put("a", "1")
    entries = db.range("a")
    assert (bool(entries), [entry.key for entry in entries], bool(entries)) == (True, ["a"], True)


def test_truth_test_of_an_async_range_raises():
    """The error names what to test instead. A watch is true."""
    db = AsyncClient("127.0.0.1:1")
    with pytest.raises(TypeError, match="await anext"):
        bool(db.range("a"))
    assert db.watch("a")


def test_lease_condition_accepts_what_put_accepts(db):
    """A lease, its id and None can each be compared with a key's lease."""
    db.put("plain", "1")
    with db.lease(600) as lease:
        db.put("leased", "1", lease=lease)
        for value, key in ((lease, "leased"), (lease.lease, "leased"), (None, "plain")):
            matches = [each for each in ("leased", "plain") if db.txn([compare(each, "lease", "=", value)])]
            assert matches == [key]


def test_token_file_that_is_not_utf_8_is_refused(tmp_path):
    """The error names the line and the remedy."""
    (tmp_path / "token").write_bytes("# mine\ntoken".encode("utf-16-le"))
    with pytest.raises(OSError, match=r"line 1 has a NUL.*save it as UTF-8"):
        Client("127.0.0.1:1", token_file=str(tmp_path / "token"))


def test_dry_run_escapes_invisible_characters(capsys):
    """Text with a no-break space or Windows' line ends is escaped; only binary data is replaced by its size."""
    print_differences([Difference(b"a", b"5 kg", "5\xa0kg\r\n".encode()), Difference(b"b", None, b"\0\1")])
    assert capsys.readouterr().out == "~ a: 5 kg -> 5\\xa0kg\\r\\n\n+ b: (2 bytes)\n"
