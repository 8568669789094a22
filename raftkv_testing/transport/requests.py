"""The transport contract, part one: bytes pass through unchanged, and reads report their revision and level."""

from __future__ import annotations

import re
from functools import partial
from typing import Any, Final, get_args

import pytest

from raftkv_core.commands import Outcome, Status
from raftkv_core.interfaces.consensus import Level
from raftkv_core.interfaces.transport import ReadInfo
from raftkv_core.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from raftkv_testing.transport.kit import Served, TransportKit, needs

__all__ = ["BytesContract", "ReadsContract"]

KEYS: Final = [
    *(bytes([byte]) for byte in range(256)),
    b"\xff\xfe",
    b"\xfe\xff",
    b"\xef\xbf\xbd",  # the replacement character of many decoders
    "ä".encode(),
    "a\u0308".encode(),  # the same letter, decomposed
    b"a\x00b",
    b"a/b",
    b"a//b",
    b"a/",
    b"/a",
    b"..",
    b"../a",
    b"a/../b",
    b"%2F",
    b"%252F",
    b"%00",
    b"a b",
    b" a",
    b"a ",
    b"a+b",
    b"a?b=c&d#e",
    b"a;b,c",
    b"a\r\nb: c",
    b'"a"',
    b"'a'",
    b"\\a",
    b"null",
    b"00",
    b"\xff" * KEY_BYTES_MAX,
    b"k" * KEY_BYTES_MAX,
    b"k" * (KEY_BYTES_MAX - 1),
]
"""All different, but equal after some kind of decoding, normalising, trimming or truncation."""

VALUES: Final = {
    "empty": b"",
    "NUL": b"\x00",
    "line end": b"\r\n",
    "every byte": bytes(range(256)),
    "not text": b"\xff\xfe",
    "JSON": b'{"error": "none"}',
    "looks compressed": b"\x1f\x8b\x08\x00\x00\x00\x00\x00",
    "largest": bytes(range(256)) * (VALUE_BYTES_MAX // 256),
}


class BytesContract(TransportKit):
    """Tests that a transport passes arbitrary bytes in keys and values through unchanged."""

    def test_every_key_is_a_key_of_its_own(self, served: Served) -> None:
        """The store receives every key unchanged, and a read of the key finds its value."""
        client = served.client()
        keys = [key for key in KEYS if re.fullmatch(self.keys.encode(), key)]
        for number, key in enumerate(keys):
            client.put(key, b"%d" % number)
        for number, key in enumerate(keys):
            stored = served.call(partial(served.store.value, key))
            assert stored == b"%d" % number, f"a key must go through unchanged; the store has {stored!r} at {key!r}"
            value = client.get(key).value
            assert value == b"%d" % number, f"a key must go through unchanged; a read of {key!r} gave {value!r}"

    @pytest.mark.parametrize("name", VALUES)
    def test_every_value_goes_through_unchanged(self, served: Served, name: str) -> None:
        """Values of all sizes reach the store, and later reads, unchanged."""
        client = served.client()
        value = VALUES[name]
        client.put(b"value", value)
        assert served.call(lambda: served.store.value(b"value")) == value, (
            "the store must get the value as it was put"
        )
        assert client.get(b"value").value == value, "a read must return the value as it was put"

    def test_repeated_write_is_applied_again(self, served: Served) -> None:
        """A write that equals an earlier one is no retry: puts of A, B and A leave A."""
        client = served.client()
        rule = "each write must be applied, so an idempotency key must not be derived from its content"
        for value in (b"A", b"B", b"A"):
            client.put(b"repeated", value)
            stored = served.call(partial(served.store.value, b"repeated"))
            assert stored == value, f"{rule}; a put of {value!r} left {stored!r}"
            if "delete" in self.claims:
                client.delete(b"repeated")
                stored = served.call(partial(served.store.value, b"repeated"))
                assert stored is None, f"{rule}; a delete left {stored!r}"

    @needs("delete")
    def test_a_removed_key_is_gone(self, served: Served) -> None:
        """A deletion removes only its own key, and succeeds if there is none."""
        client = served.client()
        for key in (b"gone", b"gone!", b"gon"):
            client.put(key, b"v")
        client.delete(b"gone")
        client.delete(b"gone")
        found = {key: client.get(key).value for key in (b"gone", b"gone!", b"gon")}
        assert found == {b"gone": None, b"gone!": b"v", b"gon": b"v"}, f"delete must remove its key alone: {found}"

    @needs("range")
    def test_a_range_ends_before_its_end(self, served: Served) -> None:
        """A range returns start <= key < end in byte order, at most `limit` rows; `end` None means no upper bound."""
        client = served.client()
        keys = [
            b"\xfer" + rest for rest in (b"\x00", b"\x01", b"a", b"a\x00", b"b", b"\xfe\xff", b"\xff", b"\xff\xfe")
        ]
        for key in keys:
            client.put(key, b"of " + key)

        first = keys[0]
        middle = keys[4]
        above = b"\xfes"
        for start, end, limit in ((first, above, 100), (keys[2], middle, 100), (first, above, 3), (middle, None, 4)):
            wanted = [(key, b"of " + key) for key in keys if key >= start and (end is None or key < end)][:limit]
            rows = client.range(start, end, limit)
            assert rows == wanted, f"a range must return {start!r} <= key < {end!r} in order, with {limit=}: {rows}"


class ReadsContract(TransportKit):
    """The store receives a read's options, and the client receives the store's result."""

    def test_a_missing_key_is_no_empty_value(self, served: Served) -> None:
        """A key that was never written reads as None, with the store's revision."""
        client = served.client()
        client.put(b"empty", b"")
        got = client.get(b"never-written")
        assert got.value is None, f"a missing key must not look like a value: {got.value!r}"
        assert got.revision == self.told(served.store.revision), (
            "the response must report the revision at which the key was missing"
        )
        assert client.get(b"empty").value == b"", "an empty value is a value"

    def test_answers_tell_the_revision(self, served: Served) -> None:
        """Writes report the revision that they created and reads the one that they saw, as the store returned
        them."""
        client = served.client()
        served.store.outcome = Outcome(Status.OK, 1_234_567_890_123, None)
        assert client.put(b"k", b"v") == self.told(1_234_567_890_123), "a put must report the revision of its outcome"
        served.store.info = ReadInfo("linearizable", 9_876_543_210, 77)
        got = client.get(b"k")
        assert got.revision == self.told(9_876_543_210), "a read must report the revision that the store returned"
        assert got.index in (None, 77), "a read must report the store's index, if any"

    def test_reads_are_linearizable_unless_less_is_asked_for(self, served: Served) -> None:
        """A read without a level is linearizable."""
        served.client().get(b"k")
        assert _last(served, "get", "get_many").get("level", "linearizable") == "linearizable", (
            "a read that names no level must be linearizable"
        )

    @needs("levels")
    @pytest.mark.parametrize("level", get_args(Level))
    def test_the_level_is_passed_on(self, served: Served, level: Level) -> None:
        """The transport passes the client's read consistency level on to the store."""
        got = served.client().get(b"k", level=level)
        asked = _last(served, "get")["level"]
        assert asked == level, f"the read level must be passed on: {level} was requested, the store got {asked}"
        assert got.level == level, f"the response must report the level that was used, {level}, not {got.level}"

    @needs("levels")
    @pytest.mark.parametrize("had", get_args(Level))
    def test_the_answer_tells_the_level_that_was_had(self, served: Served, had: Level) -> None:
        """The response reports the consistency level that the store returned, even if the client requested
        another.
        """
        served.store.info = ReadInfo(had, 1, 1)
        got = served.client().get(b"k", level="linearizable")
        assert got.level == had, f"the response must report the level that was used, {had}, not {got.level}"

    @needs("revisions")
    def test_an_older_revision_reads_as_it_was(self, served: Served) -> None:
        """A read at an older revision returns the old value."""
        client = served.client()
        client.put(b"past", b"old")
        old = served.store.revision
        client.put(b"past", b"new")
        assert client.get(b"past", revision=old).value == b"old", (
            "a read at an older revision must return the old value"
        )
        assert _last(served, "get")["revision"] == old
        assert client.get(b"past").value == b"new"

    @needs("min_revision")
    def test_a_minimum_revision_is_passed_on(self, served: Served) -> None:
        """`min_revision` reaches the store, so that clients can read their own writes on any node."""
        served.client().get(b"k", min_revision=0)
        assert _last(served, "get")["min_revision"] == 0, "min_revision must be passed on, 0 too"
        served.client().put(b"k", b"v")
        revision = served.store.revision
        served.client().get(b"k", min_revision=revision)
        assert _last(served, "get")["min_revision"] == revision, "min_revision must be passed on"


def _last(served: Served, *names: str) -> dict[str, Any]:
    found = [options for name, options in served.store.asked if name in names]
    assert found, f"the transport must call the store: no {names[0]} reached it"
    return found[-1]
