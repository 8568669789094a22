"""Locks, elections and leases: a client inside the block holds the lock, or knows that it has lost it."""

from __future__ import annotations

import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftkv_client import Client, Conflict, Held, Line, Lost, Unavailable
from raftkv_client import transactions as t
from raftkv_client.connections import blocking_pool
from raftkv_client.connections.http_codec import Response
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.retry_loop import Pause
from raftkv_client.steps import keepalive, leases
from raftkv_client.steps.operations import Operations
from raftkv_core import commands
from raftkv_core.errors import OutcomeUnknown
from raftkv_testing.deployment import DEADLINE_S, wait_for

TTL_S = 600.0


def claims(served: Any, name: str = "a") -> tuple[int, int]:
    """Count the holders of a lock and its waiters."""
    found = served.get(f"/v1/locks/{name}").json()
    return len(found["holders"]), len(found["waiting"])


def test_lock_is_exclusive_and_its_tokens_increase(db: Client) -> None:
    """Each holder has a higher token than all before it."""
    tokens: list[int] = []
    inside = threading.Lock()

    def work() -> None:
        with db.lock("a", ttl=TTL_S) as lock:
            assert inside.acquire(blocking=False)
            assert not lock.lost
            tokens.append(lock.token)
            inside.release()

    threads = [threading.Thread(target=work) for _ in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(tokens) == 5
    assert tokens == sorted(set(tokens))


def test_readers_share_a_lock_and_do_not_overtake_a_writer(db: Client, served: Any) -> None:
    """A writer waits for all readers before it, and later readers wait for the writer and then enter together."""
    entered: list[str] = []
    together = threading.Barrier(2, timeout=DEADLINE_S)

    def hold(name: str) -> None:
        with db.lock("a", ttl=TTL_S, holder=name, shared=name == "reader"):
            entered.append(name)
            if name == "reader":
                together.wait()

    threads = [threading.Thread(target=hold, args=(name,)) for name in ("writer", "reader", "reader")]
    with db.lock("a", ttl=TTL_S, shared=True, holder="first") as first:
        with db.lock("a", ttl=TTL_S, shared=True, wait=0, holder="second"):
            assert db.txn([first.fence]).succeeded
            for count, thread in enumerate(threads, 1):
                thread.start()
                wait_for(lambda count=count: claims(served) == (2, count), "it waits")
            with pytest.raises(Held), db.lock("a", shared=True, wait=0):
                pass
        assert (db.line("a"), entered) == (Line(["first"], ["writer", "reader", "reader"]), [])
    for thread in threads:
        thread.join()
    assert (entered, together.broken) == (["writer", "reader", "reader"], False)


def test_shared_mode_is_rejected_for_elections_and_semaphores(served: Any) -> None:
    """An election would have two leaders, and a semaphore too many holders."""
    for target in ("/v1/elections/a?shared=true", "/v1/semaphores/a?holders=2&shared=true"):
        assert served.request("POST", target).status == 400


def test_semaphore_limits_its_holders(db: Client, served: Any) -> None:
    """All clients must give the same number of places; another number is refused at once."""
    with db.semaphore("a", 2, ttl=TTL_S) as first, db.semaphore("a", holders=2, ttl=TTL_S) as second:
        assert first.lease != second.lease
        assert not first.lost
        with pytest.raises(Held), db.semaphore("a", 2, wait=0):
            pass
        with pytest.raises(Held, match="lock currently allows 2 holders, not 3"), db.semaphore("a", 3):
            pass
    wait_for(lambda: not served.get("/v1/semaphores/a").json()["holders"], "the refused claim to be removed")


def test_lock_is_not_reentrant(db: Client, served: Any) -> None:
    """A `with` inside its own block is refused. One after the other, any number works."""
    lock = db.lock("a", ttl=TTL_S, wait=0)
    for _time in range(2):
        with lock:
            with pytest.raises(RuntimeError, match="in use"), lock:
                pass
            assert claims(served) == (1, 0)
            assert not lock.lost
    with pytest.raises(ValueError, match="in its `with` block"):
        db.put("a", "x", lease=lock)


def test_non_numeric_ttl_or_wait_raises_value_error(db: Client, store_url: str) -> None:
    """The arguments are checked before anything is written, so no claim remains that nobody releases."""
    wrong: Any = "soon"
    for ask in (lambda: db.lock("a", ttl=wrong), lambda: db.lock("a", wait=wrong), lambda: db.lease(ttl=wrong)):
        with pytest.raises(ValueError, match="soon"):
            ask()
    assert list(db.range("")) == []


def test_nonblocking_acquire_reports_the_holder(db: Client, served: Any) -> None:
    """The failed attempt leaves no claim."""
    with db.lock("a", ttl=TTL_S, holder="anna"), pytest.raises(Held, match="anna"), db.lock("a", wait=0):
        pass
    assert claims(served) == (0, 0)


def test_holders_and_waiters_can_be_listed(db: Client, store_url: str) -> None:
    """By default, processes on one machine have different names."""
    assert db.line("a") == Line([], [])
    waiting = threading.Thread(target=lambda: db.lock("a", holder="bert").acquire().release())
    with db.lock("a"):
        waiting.start()
        wait_for(lambda: db.line("a").waiting, "another one waits")
        assert db.line("a") == Line([f"{socket.gethostname()}:{os.getpid()}"], ["bert"])
    waiting.join()
    with db.elect("e", "anna"):
        assert db.line("e", kind="elections").holders == ["anna"]


def test_acquire_and_release_without_a_with_block(db: Client) -> None:
    """One function can take a lock, and another release it."""
    lock = db.lock("a").acquire()
    with pytest.raises(Held):
        db.lock("a", wait=0).acquire()
    assert not lock.lost
    lock.release()
    db.lock("a", wait=0).acquire().release()


def test_releasing_a_lost_lock_does_not_block(db: Client, store_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller waits for no node. The store may still have the claim after an outage, so a thread removes it."""
    exchange, caller = blocking_pool.BlockingPool.exchange, threading.current_thread()

    def unanswered(*step: Any) -> Any:
        assert threading.current_thread() is not caller
        return exchange(*step)

    lock = db.lock("a", ttl=TTL_S).acquire()
    lock._hold.until = 0.0
    assert lock.lost
    monkeypatch.setattr(blocking_pool.BlockingPool, "exchange", unanswered)
    with pytest.raises(Lost):
        lock.release()
    monkeypatch.undo()
    wait_for(lambda: not lock.locked(), "the claim's removal")


def test_a_lease_can_be_renewed_by_its_id(db: Client) -> None:
    """Any client can renew it, and learns if it has ended."""
    with db.lease(ttl=TTL_S) as lease:
        assert db.keep_alive(lease.lease)
        assert db.keep_alive(lease)
        gone = lease.lease
    assert not db.keep_alive(gone)


def test_lock_can_stay_held_after_its_block(db: Client, store_url: str) -> None:
    """Latecomers then skip a job that should run once."""
    with db.lock("a", ttl=TTL_S) as lock:
        lock.keep_taken()
    with pytest.raises(Held), db.lock("a", wait=0):
        pass


def test_unrelated_key_under_the_lock_prefix_raises_conflict(db: Client) -> None:
    """The error comes at once, even without a time limit."""
    db.put("locks/a/notes", "x")
    with pytest.raises(Conflict, match="notes"), db.lock("a"):
        pass


def test_interrupted_waiter_leaves_the_lock_queue(db: Client, served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """After Ctrl-C while waiting for a lock, the claim is gone, and the client still works."""

    send = blocking_pool.BlockingConnection.send

    def interrupted(connection: Any, data: bytes) -> None:
        monkeypatch.undo()
        send(connection, data)
        wait_for(lambda: claims(served) == (1, 1), "the second claim waits")
        raise KeyboardInterrupt

    with ThreadPoolExecutor(1) as holder:
        first = holder.submit(db.lock("a", ttl=TTL_S).acquire).result()
        monkeypatch.setattr(blocking_pool.BlockingConnection, "send", interrupted)
        with pytest.raises(KeyboardInterrupt), db.lock("a", ttl=TTL_S):
            pass
        wait_for(lambda: claims(served) == (1, 0), "it waits no longer")
        first.release()


def test_interrupt_after_the_grant_releases_the_lock(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This covers Ctrl-C after the lock was granted but before the block began."""

    def interrupted(*_: Any) -> Any:
        raise KeyboardInterrupt
        yield

    monkeypatch.setattr(leases, "UNRENEWED_MIN", 1.0)
    monkeypatch.setattr(leases, "renew", interrupted)
    with pytest.raises(KeyboardInterrupt), db.lock("a", ttl=TTL_S):
        pass
    assert claims(served) == (0, 0)


def test_keyboard_interrupt_while_awaiting_the_lock_response_releases_the_lock(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller was interrupted while the answer was on its way."""

    def interrupted(self: blocking_pool.BlockingPool, *step: Any) -> Any:
        monkeypatch.undo()
        assert self.exchange(*step).status == 200
        raise KeyboardInterrupt

    monkeypatch.setattr(blocking_pool.BlockingPool, "exchange", interrupted)
    with pytest.raises(KeyboardInterrupt), db.lock("a", ttl=TTL_S):
        pass
    assert claims(served) == (0, 0)


def test_lost_lock_sets_the_lost_flag_and_raises_on_exit(db: Client, store_url: str) -> None:
    """The flag, its waiters and the end of the block report the loss, without hiding another exception."""
    with pytest.raises(Lost), db.lock("a", ttl=1) as lock:  # noqa: PT012 - what is in the block matters
        db.delete(f"locks/a/{lock.lease}")
        assert lock.lost.wait(DEADLINE_S)
        assert lock.lost
        assert not db.txn([lock.fence], [t.put("fenced", "x")]).succeeded
    with pytest.raises(ZeroDivisionError), db.lock("a", ttl=TTL_S) as lock:  # noqa: PT012
        db.delete(f"locks/a/{lock.lease}")
        raise ZeroDivisionError
    with pytest.raises(Lost, match="'a' was lost"), db.lock("a", ttl=TTL_S) as lock:
        db.delete(f"locks/a/{lock.lease}")


def test_lock_is_reported_lost_as_soon_as_its_ttl_has_elapsed(
    db: Client, store_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a suspend, the flag is set before any thread has run."""
    with pytest.raises(Lost), db.lock("a", ttl=TTL_S) as lock:  # noqa: PT012 - what is in the block matters
        assert (bool(lock.lost), repr(lock.lost), repr(lock)) == (False, "False", f"<Lock {lock.lease}>")
        now = leases.clock()
        monkeypatch.setattr(leases, "clock", lambda: now + TTL_S)
        assert lock.lost


def test_lease_expiry_is_computed_from_the_time_the_request_was_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answer may have been delayed, while the lease was already running. A loss reported meanwhile is final."""
    now = 0.0
    monkeypatch.setattr(leases, "clock", lambda: now)
    operations = Operations(Nodes("http://a", None, None, None), 30.0)
    hold = leases.Hold(operations, ttl=10.0)
    for sent, steps in ((0.0, hold.acquire()), (5.0, leases.renew(operations, [hold]))):
        now = sent
        next(steps)
        now += 4.0
        answer = Response()
        answer.feed(b'HTTP/1.1 200 OK\r\n\r\n{"lease": "1f", "leases": [{"lease": "1f", "ttl_s": 10}]}')
        with pytest.raises(StopIteration):
            steps.send(answer)
        assert hold.until == sent + 10.0
    steps = leases.renew(operations, [hold])
    next(steps)
    now = hold.until
    with pytest.raises(StopIteration):
        steps.send(answer)
    assert hold.has_ended()


def test_acquiring_and_releasing_a_lock_costs_two_writes(db: Client, served: Any) -> None:
    """The node reads nothing for them, and the client sends no renewal."""
    db.get("known")
    served.call(served.store.reset)
    before = len(served.store.commands)
    with db.lock("a", ttl=3_600):
        pass
    assert len(served.store.commands) - before == 2
    assert "range" not in dict(served.store.asked)


@pytest.mark.parametrize(("waited", "renewals"), [(3.0, 0), (4.0, 1), (60.0, 1)])
def test_lock_granted_after_a_long_wait_is_renewed_before_acquire_returns(
    monkeypatch: pytest.MonkeyPatch, waited: float, renewals: int
) -> None:
    """Otherwise its time counts from when it was sent."""
    now = 0.0
    monkeypatch.setattr(leases, "clock", lambda: now)
    operations = Operations(Nodes("http://a", None, None, None), 30.0)
    claim = leases.Claim(operations, "locks", "a", holder="me", ttl=10.0, wait=None)
    steps = claim.acquire()
    next(steps)
    now = waited
    answer = Response()
    answer.feed(b'HTTP/1.1 200 OK\r\n\r\n{"lease": "1f", "leases": [{"lease": "1f", "ttl_s": 10}]}')
    for _ in range(renewals):
        assert steps.send(answer)[1].startswith(b"POST /v1/leases/keepalive")
    with pytest.raises(StopIteration):
        steps.send(answer)
    assert claim.until == renewals * waited + 10.0


@pytest.mark.parametrize("is_gone", [True, False])
def test_with_block_starts_only_with_an_unexpired_lock(
    db: Client, served: Any, monkeypatch: pytest.MonkeyPatch, is_gone: bool
) -> None:
    """A claim that ended just after its grant is made again. One of unknown state is released first, because the next
    one would wait for it."""
    renew = leases.renew
    lost: list[str] = []

    def late(operations: Any, holds: Any) -> Any:
        monkeypatch.undo()
        lost.append(holds[0].lease)
        if not is_gone:
            raise Unavailable("no leader", retryable=True)
        served.request("DELETE", f"/v1/kv/locks/a/{lost[0]}")
        yield from renew(operations, holds)

    monkeypatch.setattr(leases, "UNRENEWED_MIN", 1.0)
    monkeypatch.setattr(leases, "renew", late)
    with db.lock("a", ttl=TTL_S, wait=DEADLINE_S) as lock:
        assert claims(served) == (1, 0)
        assert lock.lease not in ("", *lost)


def test_lost_response_does_not_lose_the_lock(db: Client, served: Any) -> None:
    """A retried release finds nothing, but that does not count as a lost lock."""
    with db.lock("a", ttl=TTL_S):
        served.store.error_once = OutcomeUnknown("no outcome within the time")
    assert served.store.error_once is None
    assert claims(served) == (0, 0)


def test_renewal_thread_runs_only_while_a_lease_is_held(db: Client) -> None:
    """All leases with the same time to live share one thread."""
    before = threading.enumerate()

    def threads() -> int:
        return sum(
            each not in before and not each.name.startswith(("asyncio", "raftkv-")) for each in threading.enumerate()
        )

    db.put("a", "x")
    assert [entry.key for entry in db.range()] == [next(db.watch(after=0)).key]
    assert threads() == 0
    with db.lock("a", ttl=TTL_S), db.elect("b", "me", ttl=TTL_S), db.lease(ttl=TTL_S):
        assert threads() == 1
    wait_for(lambda: threads() == 0, "the end of the thread")


def test_lease_is_renewed_while_its_block_runs(db: Client, served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lease is renewed while its block runs, and all leases share one request."""
    monkeypatch.setattr(keepalive, "RENEWALS", 10_000)

    def are_kept(*held: Any) -> None:
        wanted = commands.lease_keepalive([int(each.lease, 16) for each in held])
        before = len(served.store.commands)
        wait_for(lambda: served.store.commands[before:].count(wanted) >= 2, "two renewals")

    with db.lock("a", ttl=TTL_S) as first:
        with db.lock("b", ttl=TTL_S) as second, db.lease(ttl=TTL_S) as lease:
            db.put("here", "x", lease=lease)
            are_kept(first, second, lease)
        assert db.get("here") is None
        are_kept(first)
    with db.lock("a", ttl=TTL_S) as again:
        are_kept(again)


def test_lease_close_to_expiry_gets_its_own_renewal_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leases share a thread, unless its next round might come too late for one."""
    monkeypatch.setattr(keepalive, "clock", lambda: 0.0)
    operations = Operations(Nodes("http://a", None, None, None), 30.0)
    renewers = keepalive.Renewers(operations, lambda _renewer: lambda: None)

    def keep(until: float) -> keepalive.Renewer:
        hold = leases.Hold(operations, ttl=9.0)
        hold.until = until
        return renewers.keep("here", hold, leases.LostFlag(hold, threading.Event()))

    first = keep(9.0)
    assert keep(9.0) is first
    assert keep(5.0) is not first


def test_consecutive_short_locks_reuse_one_lease_renewer(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new renewer outlives its first hold and renews the next one; later it ends with its last hold."""
    monkeypatch.setattr(keepalive, "clock", lambda: 0.0)
    operations = Operations(Nodes("http://a", None, None, None), 30.0)
    stopped: list[keepalive.Renewer] = []
    renewers = keepalive.Renewers(operations, lambda renewer: lambda: stopped.append(renewer), 0.05)
    hold = leases.Hold(operations, ttl=9.0)
    hold.until = 9.0
    monkeypatch.setattr(leases, "clock", lambda: 0.0)

    def keep() -> keepalive.Renewer:
        return renewers.keep("here", hold, leases.LostFlag(hold, threading.Event()))

    first = keep()
    first.leave(hold)
    assert keep() is first
    rounds = first.rounds()
    assert [next(rounds), next(rounds)] == [Pause(0.05), Pause(3.0)]
    assert not stopped
    first.leave(hold)
    assert stopped == [first]

    unused = keep()
    unused.leave(hold)
    assert [*unused.rounds()] == [Pause(0.05)]
    assert keep() is not unused


def test_forked_child_renews_its_own_leases(db: Client, served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The parent's renewing thread does not exist in the child."""
    monkeypatch.setattr(keepalive, "RENEWALS", 10_000)
    with db.lock("a", ttl=TTL_S):
        child = os.fork()
        if child == 0:
            try:
                with db.lock("b", ttl=TTL_S):
                    signal.pause()
            finally:
                os._exit(1)
        try:
            wait_for(lambda: claims(served, "b") == (1, 0), "the child has its lock")
            lease = int(served.get("/v1/locks/b").json()["holders"][0]["lease"], 16)
            wait_for(lambda: served.store.commands.count(commands.lease_keepalive([lease])) >= 3, "it is kept")
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)


def test_forked_child_does_not_release_its_parents_lock(db: Client, served: Any) -> None:
    """This holds even if the child leaves the block, as one forked there by a worker pool does."""
    with db.lock("a", ttl=TTL_S) as lock:
        child = os.fork()
        if child == 0:
            try:
                lock.__exit__(None, None, None)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert claims(served) == (1, 0)


def test_election_leader_is_visible_to_other_clients(db: Client) -> None:
    """Others see the leader's chosen name while it leads."""
    assert db.leader("scheduler") is None
    with db.elect("scheduler", "host-7"):
        assert db.leader("scheduler") == "host-7"
    assert db.leader("scheduler") is None
