"""The client logs what it does, and warns of tests of truth that mislead."""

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


def test_misleading_truth_test_of_a_result_emits_a_warning(db, served, store_url):
    """The warning points at the caller's file, and names what to test instead."""
    revision = db.put("a", "1")
    assert db.txn([compare("a", "version", "=", 1)])
    for result, remedy in (
        (db.txn([compare("a", "version", "=", 2)]), "`.succeeded`"),
        (db.line("free"), "`.holders`"),
        (db.plan_revert("a", revision), "`.changes`"),
        (db.range("b"), "`next"),
        (AsyncClient(store_url).range("b"), "`await anext"),
    ):
        with pytest.warns(RuntimeWarning, match=remedy) as caught:
            assert result
        assert caught[0].filename == __file__


def test_dry_run_escapes_invisible_characters(capsys):
    """Text with a no-break space or Windows' line ends is escaped; only binary data is replaced by its size."""
    print_differences([Difference(b"a", b"5 kg", "5\xa0kg\r\n".encode()), Difference(b"b", None, b"\0\1")])
    assert capsys.readouterr().out == "~ a: 5 kg -> 5\\xa0kg\\r\\n\n+ b: (2 bytes)\n"
