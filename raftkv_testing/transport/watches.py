"""The transport contract, part four: a watch delivers every change once and in order, or reports that it cannot."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftkv_core import commands
from raftkv_core.errors import Compacted, RequestError, Unavailable
from raftkv_testing.transport.kit import Served, TransportKit, needs
from raftkv_testing.transport_client import Event

__all__ = ["WatchesContract"]

MANY: Final = 1_100
"""More changes than fit on any page."""


class WatchesContract(TransportKit):
    """Tests of watches, for transports that claim the `watch` feature."""

    @needs("watch")
    def test_a_watch_tells_every_change_in_order(self, served: Served) -> None:
        """A watch delivers puts, deletions and all parts of a transaction, from before and after the watch began."""
        before = served.store.revision
        self._change(served, 3)
        events = served.client().watch(before)
        received = list(islice(events, 3))
        self._change(served, 10)
        served.call(lambda: served.store.apply(commands.delete(b"watched-1")))
        three = [commands.op_put(b"watched-%d" % number, b"by a transaction") for number in (7, 8, 9)]
        served.call(lambda: served.store.apply(commands.txn([], three)))
        self._assert_received(served, before, received, events)

    @needs("watch")
    def test_a_watch_catches_up_with_many_changes(self, served: Served) -> None:
        """A watch that catches up over several pages of changes skips none."""
        before = served.store.revision
        self._change(served, MANY)
        self._assert_received(served, before, [], served.client().watch(before))

    @needs("watch")
    def test_a_watch_resumes_where_it_ended(self, served: Served) -> None:
        """Another client can resume after the last complete revision; no change is missing or repeated."""
        before = served.store.revision
        self._change(served, 20)
        received: list[Event] = []
        for part in (1, 7, 5):
            client = served.client()
            received += islice(client.watch(received[-1].revision if received else before), part)
            client.close()
        self._assert_received(served, before, received, served.client().watch(received[-1].revision))

    @needs("watch")
    def test_watchers_do_not_disturb_each_other(self, served: Served) -> None:
        """Each watcher gets all changes, even if another one never reads or has left."""
        before = served.store.revision
        leaver, sleeper, *watchers = [served.client() for _ in range(5)]
        streams = [client.watch(before) for client in (leaver, sleeper, *watchers)]
        self._change(served, 5)
        for stream in streams:
            next(stream)

        leaver.close()
        for _ in range(20):
            served.put(b"watched-0", bytes(256 << 10))

        for stream in streams[2:]:
            received = _expected(served, before)[:1]
            self._assert_received(served, before, received, stream)
        served.assert_goes_on("a watcher that never reads")

    @needs("watch")
    def test_what_is_compacted_is_said_to_be(self, served: Served) -> None:
        """A watch after a compacted revision raises Compacted instead of skipping changes."""
        before = served.store.revision
        self._change(served, 5)
        served.call(lambda: served.store.compact(before + 3))
        self._assert_ends(served.client().watch(before), Compacted, "whose changes are no longer kept")
        self._assert_received(served, before + 3, [], served.client().watch(before + 3))

    @needs("watch")
    def test_a_watch_that_falls_behind_is_told(self, served: Served) -> None:
        """Every failure during a watch reaches the client; the stream never just ends."""
        for error in (Compacted("the test says compacted"), Unavailable("the test says unavailable")):
            events = served.client().watch(served.store.revision)
            self._change(served, 1)
            next(events)
            served.store.error = error
            self._change(served, 1)
            self._assert_ends(events, type(error), f"that fails with {type(error).__name__}")
            served.store.error = None

    def _change(self, served: Served, count: int) -> None:
        def change() -> None:
            for number in range(count):
                served.store.put(b"watched-%d" % (number % 10), b"%d" % served.store.revision)

        served.call(change)

    def _assert_received(self, served: Served, after: int, received: list[Event], rest: Iterator[Event]) -> None:
        """Check that the watch events in `received` and `rest` are exactly the changes after revision `after`."""
        wanted = _expected(served, after)
        asked = "a watch must report every change once, in order, and in full"
        for number, event in enumerate(wanted):
            found = received[number] if number < len(received) else next(rest)
            assert found == event, f"{asked}: change {number} after revision {after} is {event}, not {found}"

    def _assert_ends(self, events: Iterator[Event], kind: type[RequestError], what: str) -> None:
        """Check that the watch's next step raises exactly `kind`. `what` describes the watch in the message."""
        end: Exception | None = None
        try:
            event = next(events, None)
        except (RequestError, OSError) as error:
            event = None
            end = error
        assert event is None, f"a watch {what} must fail, not continue with {event}"
        assert type(end) is kind, f"a watch {what} must fail with {kind.__name__}, not {end or 'a normal close'!r}"


def _expected(served: Served, after: int) -> list[Event]:
    changes = served.call(lambda: served.store.all_changes(after))
    return [Event(each.revision, each.key, None if each.record is None else each.record.value) for each in changes]
