"""`/v1/kv?delimiter=…`: keys directly below a prefix, and each folder once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from raftkv_transport_http_falcon.api.keyspace.folders import Folders

from raftkv_core.interfaces.transport import Range, ReadInfo, Record
from raftkv_server.frontend.requests import above_prefix

TREE = ("app/b/1", "app/b/2/x", "app/c", "app/d/1", "app/d0", "app/", "apple", "b/1")


@pytest.fixture
def tree(served: Any) -> Any:
    """Store some keys, each with its name as the value."""
    served.call(lambda: served.store.set_up(**{key: key.encode() for key in TREE}))
    return served


def shown(document: dict[str, Any]) -> tuple[list[str], list[str]]:
    return [row["key"] for row in document["rows"]], [folder["key"] for folder in document["folders"]]


@pytest.mark.parametrize(
    ("query", "rows", "folders"),
    [
        ("prefix=app/&delimiter=/", ["app/", "app/c", "app/d0"], ["app/b/", "app/d/"]),
        ("prefix=app/&delimiter=/&reverse", ["app/d0", "app/c", "app/"], ["app/d/", "app/b/"]),
        ("delimiter=/", ["apple"], ["app/", "b/"]),
        ("prefix=app&delimiter=/", ["apple"], ["app/"]),
        ("prefix=app/b/&delimiter=/", ["app/b/1"], ["app/b/2/"]),
        ("prefix=app/&delimiter=/&after=app/b/", ["app/c", "app/d0"], ["app/d/"]),
        ("prefix=app/&delimiter=/&after=app/b/1", ["app/c", "app/d0"], ["app/d/"]),
        ("prefix=app/&delimiter=/&after=app/b/1&reverse", ["app/"], []),
        ("start=app/c&end=b&delimiter=/", ["apple"], ["app/"]),
        ("prefix=a&delimiter=pl", ["app/", "app/b/1", "app/b/2/x", "app/c", "app/d/1", "app/d0"], ["appl"]),
        ("prefix=none/&delimiter=/", [], []),
        ("delimiter=/&revision=1", [], ["app/"]),
        ("delimiter=/&level=stale", ["apple"], ["app/", "b/"]),
    ],
)
def test_delimiter_lists_each_folder_once_in_order(
    tree: Any, query: str, rows: list[str], folders: list[str]
) -> None:
    """Keys and folders come in order. A folder ends with the delimiter, and is listed once."""
    document = tree.get(f"/v1/kv?{query}").json()
    assert shown(document) == (rows, folders)
    assert all(row["value"] == row["key"] for row in document["rows"])
    assert not document["more"]


@pytest.mark.parametrize("flags", ["", "&keys_only", "&reverse", "&level=stale"])
def test_all_pages_of_a_folder_listing_are_read_at_the_same_revision(tree: Any, flags: str) -> None:
    """`limit` counts keys and folders, `next` continues after either, and all pages show one revision."""
    document = tree.get(f"/v1/kv?prefix=app/&delimiter=/&limit=1{flags}").json()
    tree.request("DELETE", "/v1/kv?prefix=app/")
    pages = [shown(document)]
    while "next" in document:
        document = tree.get(document["next"]).json()
        pages.append(shown(document))
    assert all(len(rows) + len(folders) == 1 for rows, folders in pages)
    found = [(rows + folders)[0] for rows, folders in pages]
    assert found == sorted(["app/", "app/b/", "app/c", "app/d/", "app/d0"], reverse="reverse" in flags)


def test_folder_listing_reads_only_the_first_key_of_each_folder(served: Any) -> None:
    """A full folder costs no more than an empty one, because only its first key is read."""
    served.call(lambda: served.store.set_up(**{f"f{i}/{j:03}": b"v" for i in range(3) for j in range(300)}))
    served.store.asked.clear()
    assert shown(served.get("/v1/kv?delimiter=/").json()) == ([], ["f0/", "f1/", "f2/"])
    assert sum(options["limit"] for what, options in served.store.asked if what == "range") <= 4


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("limit", [100, 1_000])
def test_small_folders_share_reads_unless_reading_ahead_is_forbidden(reverse: bool, limit: int) -> None:
    """The page is the same either way, also around a large folder and keys outside any folder."""
    keys = {b"%03d/%d" % (folder, key) for folder in range(400) for key in range(2)}
    store = Keys(keys | {b"200/large%d" % key for key in range(300)} | {b"090", b"091", b"310"})

    def list_page(*, may_read_ahead: bool) -> tuple[object, int]:
        read = AsyncMock(side_effect=store.range)
        options = {"limit": limit, "bytes_max": 1 << 20, "keys_only": False, "reverse": reverse}
        page = asyncio.run(Folders(b"", b"/").read(read, b"", None, may_read_ahead=may_read_ahead, **options))
        return page, read.await_count

    expected, skipping_reads = list_page(may_read_ahead=False)
    page, reads = list_page(may_read_ahead=True)
    assert page == expected
    assert reads < 0.8 * skipping_reads


def test_folder_listing_page_is_cut_at_the_byte_limit(serve: Callable[..., Any]) -> None:
    """The size limit works as for lists without folders."""
    served = serve(page_bytes_max=1 << 20)
    served.call(lambda: served.store.set_up(**{f"k{number:02}": b"v" * 100_000 for number in range(20)}, z_=b""))
    document = served.get("/v1/kv?delimiter=_").json()
    assert (len(document["rows"]), document["folders"], document["more"]) == (11, [], True)
    assert shown(served.get(document["next"]).json())[1] == ["z_"]


def test_binary_folder_names_are_encoded_like_keys(served: Any) -> None:
    """Folders are encoded like keys."""
    served.request("PUT", "/v1/kv/%FF/1", b"")
    assert served.get("/v1/kv?delimiter=/").json()["folders"] == [{"key_base64": "/y8="}]
    served.request("PUT", "/v1/kv/%FF%FF", b"")
    assert served.get("/v1/kv?delimiter=%FF").json()["folders"] == [{"key_base64": "/w=="}]


@pytest.mark.parametrize("query", ["delimiter=", "delimiter=/&count"])
def test_empty_delimiter_or_delimiter_with_count_gets_400(tree: Any, query: str) -> None:
    """An empty delimiter, and counting, are refused with 400."""
    tree.get(f"/v1/kv?{query}").assert_problem(400, "bad_parameter")


class Keys:
    """The part of a store that a list reads."""

    def __init__(self, keys: set[bytes]) -> None:
        self.keys = sorted(keys)

    async def range(
        self, start: bytes, end: bytes | None, *, limit: int, keys_only: bool, reverse: bool, **_: Any
    ) -> Range:
        found = [key for key in self.keys if key >= start and (end is None or key < end)]
        found = found[::-1] if reverse else found
        rows = [(key, Record(1, 1, 1, 0, b"" if keys_only else key)) for key in found[:limit]]
        return Range(rows, len(found) > limit, None, ReadInfo("stale", 1, 1))


some_bytes = st.text("a/\xff", max_size=5).map(lambda text: text.encode("latin-1"))


@settings(deadline=None)
@given(
    st.sets(some_bytes.filter(bool), max_size=30),
    some_bytes,
    some_bytes.filter(bool).filter(lambda it: len(it) < 3),
    st.integers(1, 5),
    st.booleans(),
)
def test_folder_listing_matches_the_model_for_any_keys_and_delimiter(
    keys: set[bytes], prefix: bytes, delimiter: bytes, limit: int, reverse: bool
) -> None:
    """All pages together contain exactly what splitting each key gives."""
    expected = set()
    for key in keys:
        if key.startswith(prefix):
            head, found, _ = key[len(prefix) :].partition(delimiter)
            expected.add(prefix + head + found)

    async def all_pages() -> list[bytes]:
        folders, store, seen = Folders(prefix, delimiter), Keys(keys), list[bytes]()
        place: tuple[bytes, bytes | None] | None = (prefix, above_prefix(prefix))
        while place is not None:
            options = {"limit": limit, "bytes_max": 100, "keys_only": False, "reverse": reverse}
            page, found = await folders.read(store.range, *place, **options)
            assert all(record.value == key for key, record in page.rows)
            part = sorted([key for key, _ in page.rows] + found, reverse=reverse)
            seen += part
            if not page.more:
                break
            place = folders.continued(*place, part[-1], reverse=reverse)
        return seen

    assert asyncio.run(all_pages()) == sorted(expected, reverse=reverse)
