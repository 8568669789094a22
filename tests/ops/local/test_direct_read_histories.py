"""Gets on the callers' threads are linearizable beside writes.

One writer takes two keys through a known sequence of states. That makes the check exact: each get must show a state
that is no older than any which was acknowledged or read before the get began, and that has begun before it returned.
"""

from __future__ import annotations

import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv_client import Client, RequestError
from raftkv_client.transactions import delete, put
from raftkv_core.errors import StorageError
from raftkv_ops.local.direct_reads import DirectReads
from raftkv_server.fsm.state import StateMachine
from raftkv_testing.ports import free_http_port
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tests.ops.local.programs import RAFTKV, SESSION, python, started

pytestmark = pytest.mark.long

KEYS = ("pair/a", "pair/b")
READERS = 3


class History:
    def __init__(self, db: Client) -> None:
        self.db = db
        self.states = [{key: self._read(key, level="linearizable") for key in KEYS}]
        """All states whose writes have begun."""
        self.oldest_allowed = 0
        self._lock = threading.Lock()
        self._dice = random.Random(1)

    def _read(self, key, **options):
        entry = self.db.get(key, **options)
        return entry and entry.text

    def _raise_oldest_allowed(self, index):
        with self._lock:
            self.oldest_allowed = max(self.oldest_allowed, index)

    def check_get(self, key):
        oldest = self.oldest_allowed
        value = self._read(key)
        candidates = [state[key] for state in self.states[oldest:]]
        assert value in candidates
        self._raise_oldest_allowed(oldest + candidates.index(value))

    def change(self, write, a, b):
        """Repeat the write until it is acknowledged; a repeat leads to the same state."""

        def succeeds():
            with suppress(RequestError):
                write()
                return True
            return False

        self.states.append(dict(zip(KEYS, (a, b), strict=True)))
        wait_for(succeeds, "a write")
        self._raise_oldest_allowed(len(self.states) - 1)

    def put_one(self, value):
        self.change(lambda: self.db.put(KEYS[0], value), value, self.states[-1][KEYS[1]])

    def put_both(self, value, others=0):
        between = [put(f"pair/a{number}", "") for number in range(others)]
        self.change(lambda: self.db.txn(then=[put(KEYS[0], value), *between, put(KEYS[1], value)]), value, value)

    def put_both_in_a_wide_transaction(self, value):
        self.put_both(value, others=self._dice.choice((200, 1_000)))

    def swap(self, value):
        self.change(lambda: self.db.txn(then=[delete(KEYS[0]), put(KEYS[1], value)]), None, value)

    def delete_range(self, _value):
        self.change(lambda: self.db.txn(then=[delete("pair/", end="pair0")]), None, None)

    def roll_back(self, _value):
        with pytest.raises(RequestError):
            self.db.txn(then=[put(KEYS[0], "rolled back"), put(KEYS[1], "rolled back", lease="1234")])

    def expire(self, value):
        """The expiry may come at any time after the write, so both states begin together."""
        last = self.states[-1]
        self.states += [last | {KEYS[0]: value}, last | {KEYS[0]: None}]
        self.db.put(KEYS[0], value, ttl=1)
        self._raise_oldest_allowed(len(self.states) - 2)
        wait_for(lambda: self._read(KEYS[0], level="linearizable") is None, "the expiry")
        self._raise_oldest_allowed(len(self.states) - 1)

    def revoke(self, value):
        with self.db.lease(600) as lease:
            self.change(lambda: self.db.txn(then=[put(key, value, lease=lease) for key in KEYS]), value, value)
            self.states.append(dict.fromkeys(KEYS))
        self._raise_oldest_allowed(len(self.states) - 1)

    def revert(self, value):
        self.put_both(value)
        revision = self.db.get(KEYS[0], level="linearizable").revision
        self.swap(value)
        self.change(lambda: self.db.revert(self.db.plan_revert("pair/", revision)), value, value)

    def write(self, count):
        steps = [self.put_one, self.put_both, self.swap, self.delete_range, self.roll_back] * 4
        for _ in range(count):
            step = self._dice.choice([*steps, self.put_both_in_a_wide_transaction])
            step(f"value {len(self.states)}")

    def run_beside_readers(self, write):
        def read(seed):
            dice = random.Random(seed)
            while not writer.done():
                with suppress(RequestError):  # the node restarts after a failed commit
                    self.check_get(dice.choice(KEYS))

        with ThreadPoolExecutor() as pool:
            writer = pool.submit(write)
            for each in [*(pool.submit(read, seed) for seed in range(READERS)), writer]:
                each.result()


@pytest.fixture(autouse=True)
def direct_gets_serve_buffered_rows(monkeypatch):
    """A history proves nothing unless the direct path served rows that storage may lack."""
    counts = Counter()
    get = DirectReads.get

    def counted(self, key):
        view = self._view
        found = get(self, key)
        counts["buffered"] += found is not None and view is not None and bool(view.rows)
        return found

    monkeypatch.setattr(DirectReads, "get", counted)
    yield
    assert counts["buffered"]


@pytest.mark.parametrize("scheme", ["file", "memory"])
def test_gets_are_linearizable_beside_all_kinds_of_writes(scheme: str, tmp_path: Path) -> None:
    """No get shows part of a transaction, of a range delete or of a revoke, or a write that is rolled back."""
    with Client(f"{scheme}:{tmp_path}", timeout=DEADLINE_S) as db:
        history = History(db)

        def write():
            for number in range(2):
                history.write(60)
                history.expire(f"expiring {number}")
                history.revoke(f"revoked {number}")
                history.revert(f"reverted {number}")

        history.run_beside_readers(write)


def test_gets_are_linearizable_across_a_failed_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node restarts, and replays the writes that gets have already shown."""
    failures = []
    write_commit = StateMachine.write_commit

    def fail_if_due(self, layer, **options):
        if failures:
            raise failures.pop()
        write_commit(self, layer, **options)

    monkeypatch.setattr(StateMachine, "write_commit", fail_if_due)
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        history = History(db)

        def write():
            for _ in range(3):
                history.write(20)
                failures.append(StorageError("the disk is gone"))
                while failures:
                    history.write(1)
            history.write(20)

        history.run_beside_readers(write)


def test_gets_are_linearizable_when_a_second_process_arrives(tmp_path: Path) -> None:
    """The first process hands the store to a server, and then sees the other's writes."""
    with Client(f"file:{tmp_path}", timeout=DEADLINE_S) as db:
        history = History(db)

        def write():
            history.write(40)
            with started("-c", SESSION, f"file:{tmp_path}") as other:
                while db.get("count") is None:
                    history.write(1)
                for count in (1, 2, 3):
                    assert other.stdout.readline() == f"{count}\n"
                    assert db.get("count").text == str(count)
                    history.write(10)
                    print(file=other.stdin, flush=True)

        history.run_beside_readers(write)


def test_gets_are_linearizable_after_a_restore(tmp_path: Path) -> None:
    """A restored store has keys without a history, and a revision that has jumped ahead."""
    with Client(f"file:{tmp_path / 'first'}", timeout=DEADLINE_S) as db:
        db.put_many(dict.fromkeys(KEYS, "restored"))
    backup = tmp_path / "store.backup"
    assert python(*RAFTKV, "backup", backup, "--url", f"file:{tmp_path / 'first'}")[0] == 0
    options = "--nodes=1", "--data-dir", tmp_path / "second", "--restore", backup, "--http-port", free_http_port(1)
    with started(*RAFTKV, "up", *options) as up:
        assert "Try it:\n" in up.stdout, up.stderr.read()
        up.terminate()
        assert up.wait(DEADLINE_S) == 0

    with Client(f"file:{tmp_path / 'second'}", timeout=DEADLINE_S) as db:
        assert db.get(KEYS[0]).text == "restored"
        history = History(db)
        history.run_beside_readers(lambda: history.write(60))
