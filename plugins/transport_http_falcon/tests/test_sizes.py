"""Keys of 4 KiB and values of 1.5 MiB, on the routes that put keys into URLs or several rows into one command."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote, urlencode

import pytest

from plugins.transport_http_falcon.tests.imports import load
from raftkv_core import commands
from raftkv_core.limits import KEY_BYTES_MAX, LARGE_VALUE_BYTES_MAX, LONG_KEY_BYTES_MAX

STEM = b"\xfe" * (LONG_KEY_BYTES_MAX - 1)
"""Each of its bytes takes three in a URL."""


def put(served: Any, key: bytes, value: bytes = b"") -> None:
    assert served.request("PUT", f"/v1/kv/{quote(key)}", value).status == 204


def test_list_request_accepts_three_keys_of_maximum_length(served: Any) -> None:
    """Its start, its end and the last key of the page before."""
    for last in b"\x80\x81\x82\x83":
        put(served, STEM + bytes((last,)), b"%d" % last)
    query = urlencode({"start": STEM + b"\x80", "after": STEM + b"\x81", "end": STEM + b"\x83"})
    assert [row["value"] for row in served.get(f"/v1/kv?{query}").json()["rows"]] == ["130"]


def test_single_key_range_works_for_the_longest_key(served: Any) -> None:
    """Clients watch one key so. The range ends a byte above the longest key."""
    key = STEM + b"k"
    put(served, key)
    query = urlencode({"after": 0, "start": key, "end": key + b"\0"})
    assert len(served.get(f"/v1/changes?{query}").json()["changes"]) == 1
    served.get(f"/v1/changes?{query}%00").assert_problem(400, "key_too_long")


def test_listing_after_a_long_key_includes_keys_that_have_it_as_a_prefix(served: Any) -> None:
    """A key of 480 bytes was the longest, so that the next key could not begin with it."""
    last = b"k" * KEY_BYTES_MAX
    put(served, last + b"\0", b"next")
    assert [row["value"] for row in served.get(f"/v1/kv?after={quote(last)}").json()["rows"]] == ["next"]


def test_batched_delete_of_maximum_length_keys_leaves_the_key_size_limit_unchanged(served: Any) -> None:
    """This holds even if a batch ends with the longest key that every store accepts."""
    stored = [b"a" * KEY_BYTES_MAX, b"b" * KEY_BYTES_MAX, b"c"]
    for key in stored:
        put(served, key)
    for left in (stored[1:], stored[2:]):
        assert served.request("DELETE", "/v1/kv?end=c&limit=1").json()["deleted"] == 1
        assert [row["key"].encode() for row in served.get("/v1/kv").json()["rows"]] == left
    assert served.get("/v1/status").json()["sizes"]["key_bytes"] == KEY_BYTES_MAX


@pytest.mark.parametrize("byte", [b"\0", b"\xff", b'"'], ids=["control", "binary", "escaped"])
def test_an_export_of_the_largest_row_can_be_imported(served: Any, byte: bytes) -> None:
    """However long JSON makes the value."""
    put(served, STEM, byte * LARGE_VALUE_BYTES_MAX)
    exported = served.get("/v1/export").body
    put(served, STEM)
    assert load(served, exported).json()["written"] == 1
    assert served.get(f"/v1/kv/{quote(STEM)}").body == byte * LARGE_VALUE_BYTES_MAX


def test_revert_restores_maximum_size_values_one_key_per_request(served: Any) -> None:
    """Each batch makes progress, although one such value exceeds what a batch usually writes."""
    stored = [STEM + b"1", STEM + b"2"]
    for value in (b"v" * LARGE_VALUE_BYTES_MAX, b""):
        for key in stored:
            put(served, key, value)
    first = served.request("POST", "/v1/revert?" + urlencode({"prefix": STEM, "to": 2, "revision": 4})).json()
    second = served.request("POST", first["next"]).json()
    assert (first["changed"], second["changed"], "next" in second) == (1, 1, False)
    assert {len(served.get(f"/v1/kv/{quote(key)}").body) for key in stored} == {LARGE_VALUE_BYTES_MAX}


@pytest.mark.parametrize(
    ("headers", "said"),
    [
        ({}, b"accepts keys of 4096 bytes, but n supports at most 480: upgrade it"),
        ({"Raftkv_Key_Bytes": "many"}, b"but n supports at most 480"),
        ({"Raftkv_Key_Bytes": "4096", "Raftkv_Value_Bytes": "1048576"}, b"accepts values of 1572864 bytes, but n"),
        ({"Raftkv_Key_Bytes": "4096", "Raftkv_Value_Bytes": "1572864"}, b"cannot be joined"),
    ],
    ids=["older release", "malformed", "small values", "all"],
)
def test_join_refuses_a_node_whose_size_limits_are_too_small(served: Any, headers: Any, said: bytes) -> None:
    """This engine then refuses it for a reason of its own."""
    served.call(lambda: served.store.apply(commands.raise_limits(3)))
    answer = served.management.get("/join?peerID=n&peerAddress=a:1&clusterID=", **headers)
    assert (answer.status, said in answer.body) == (400, True), answer
    assert any(what == "add_member" for what, _options in served.store.asked) is (said == b"cannot be joined")
