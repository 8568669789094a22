"""Periodic lease renewals wait for each other, but only where the wait harms nobody."""

import asyncio

import pytest

from raftkv_server.frontend import renewal_gathering
from raftkv_server.frontend.renewal_gathering import (
    KNOWN_LEASES_MAX,
    PAUSE_S,
    WINDOW_S,
    ClientRenewals,
    RenewalWindow,
)
from tests.support.renewals import HeldWindow


@pytest.fixture
def window(monkeypatch):
    """Counts the waits, without holding them."""
    held = HeldWindow(monkeypatch)
    held.release()
    return held


def renew(client, leases, ttl_s=10, timeout_s=None):
    """Take a successful renewal through `client`, and return the timeout that was left for its proposal."""
    left_s = asyncio.run(client.wait_for_others(leases, timeout_s))
    client.record(leases, [ttl_s * 1_000] * len(leases))
    return left_s


@pytest.mark.parametrize(
    ("ttl_s", "silence_s", "leases", "timeout_s", "waits"),
    [
        pytest.param(10, 3.3, [1], None, True, id="periodic renewal"),
        pytest.param(10, 3.3, [1, 2], 4.5, True, id="two leases and a long timeout"),
        pytest.param(10, 0.49, [1], None, False, id="renewed again within half a second"),
        pytest.param(10, 3.3, [3], None, False, id="first renewal of a lock on an idle connection"),
        pytest.param(10, 3.3, [1, 3], None, False, id="a known and a new lease"),
        pytest.param(2, 0.7, [1], None, False, id="short TTL"),
        pytest.param(10, 8.1, [1], None, False, id="lease about to expire"),
        pytest.param(0, 3.3, [1], None, False, id="lease that is gone"),
        pytest.param(10, 3.3, [1], 0.02, False, id="short timeout"),
    ],
)
def test_only_an_unhurried_renewal_waits(window, ttl_s, silence_s, leases, timeout_s, waits):
    """The client renewed the leases 1 and 2, was silent, and now renews `leases`."""
    client = ClientRenewals(RenewalWindow())
    renew(client, [1, 2], ttl_s)
    window.now_s += silence_s
    renew(client, leases, ttl_s, timeout_s)
    assert window.wait_count == waits


def test_wait_counts_against_the_timeout(window):
    """Otherwise the client could give up before the node has said whether the renewal was applied."""
    client = ClientRenewals(RenewalWindow())
    assert renew(client, [1], timeout_s=3) == 3
    window.now_s += 1
    assert renew(client, [1], timeout_s=3) == 3 - WINDOW_S


def test_client_that_renews_many_leases_in_a_loop_waits_once(window):
    client = ClientRenewals(RenewalWindow())
    for _ in range(2):
        window.now_s += 3
        for lease in range(1, 20):
            renew(client, [lease])
    assert window.wait_count == 1


def test_retry_of_a_failed_renewal_does_not_wait(window):
    client = ClientRenewals(RenewalWindow())
    renew(client, [1])
    window.now_s += 3
    asyncio.run(client.wait_for_others([1]))
    renew(client, [1])
    assert window.wait_count == 1


def test_time_left_counts_from_the_request_and_not_from_its_response(window):
    """The lease may have been renewed at once, and only the response delayed."""
    client = ClientRenewals(RenewalWindow())
    asyncio.run(client.wait_for_others([1]))
    window.now_s += 5
    client.record([1], [10_000])
    window.now_s += 4
    renew(client, [1])
    assert window.wait_count == 0


def test_client_remembers_a_bounded_number_of_leases(window):
    """A connection may renew ever new leases for months."""
    client = ClientRenewals(RenewalWindow())
    renew(client, range(1, 1_000))
    for lease in range(1_000, 1_200):
        renew(client, [lease])
        assert len(client._expiries) <= 2 * KNOWN_LEASES_MAX


def test_window_releases_its_renewals_together(monkeypatch):
    """A renewal on a quiet worker passes at once. Those that follow it wait, and a cancelled one affects no other."""
    now_s = 0.0
    monkeypatch.setattr(renewal_gathering, "monotonic", lambda: now_s)

    async def start_waiting(window, count):
        tasks = [asyncio.ensure_future(window.wait()) for _ in range(count)]
        await asyncio.sleep(0)
        return tasks

    async def scenario():
        nonlocal now_s
        timers = []
        monkeypatch.setattr(asyncio.get_running_loop(), "call_later", lambda *timer: timers.append(timer))
        window = RenewalWindow()
        first, cancelled, *others = await start_waiting(window, 4)
        assert [task.done() for task in (first, cancelled, *others)] == [True, False, False, False]

        cancelled.cancel()
        ((delay_s, close_window, *arguments),) = timers
        assert delay_s == WINDOW_S
        now_s += delay_s
        close_window(*arguments)
        await asyncio.gather(*others)

        in_next_window = await start_waiting(window, 2)
        assert not any(task.done() for task in in_next_window)
        _delay_s, close_window, *arguments = timers[-1]
        close_window(*arguments)
        await asyncio.gather(*in_next_window)

        now_s += 2 * WINDOW_S
        (after_a_quiet_time,) = await start_waiting(window, 1)
        assert after_a_quiet_time.done()

    asyncio.run(scenario())


def test_renewals_in_turn_do_not_keep_waiting_for_themselves(monkeypatch):
    """One client renews a lease on each of many streams, one after the other, on a quiet worker."""
    now_s = 0.0
    renewal_s = PAUSE_S / 100
    waits_s = []
    monkeypatch.setattr(renewal_gathering, "monotonic", lambda: now_s)

    def skip_wait(delay_s, close_window, *arguments):
        nonlocal now_s
        now_s += delay_s
        waits_s.append(delay_s)
        asyncio.get_running_loop().call_soon(close_window, *arguments)

    async def scenario():
        nonlocal now_s
        monkeypatch.setattr(asyncio.get_running_loop(), "call_later", skip_wait)
        window = RenewalWindow()
        for _ in range(150):
            await window.wait()
            now_s += renewal_s

    asyncio.run(scenario())
    assert len(waits_s) == 2, "one wait before the pause, and one after it"
