"""A comma separates URLs, but may also be part of a store's name."""

from __future__ import annotations

import pytest

from raftkv_client import Client
from raftkv_client.cli.missing_store import IfMissing, choose_store
from raftkv_client.errors import InvalidRequest


def test_store_opens_in_a_directory_with_a_comma(tmp_path):
    """The commands also notice that such a directory has no store yet."""
    url = f"file:{tmp_path}/Smith, John/a,b"
    with pytest.raises(InvalidRequest, match="there is no store"):
        choose_store(url, IfMissing.REFUSE)
    with Client(url) as db:
        db.put("a", "1")
    assert (tmp_path / "Smith, John/a,b/node1").is_dir()


@pytest.mark.parametrize("second", ["http://a", " a:1/", "[::1]:1", "file:b", "memory:"])
def test_store_in_a_list_of_urls_is_refused(second):
    """A second URL is never taken for a part of the directory's name."""
    with pytest.raises(ValueError, match="cannot be combined"):
        Client(f"file:a,{second}")


def test_trailing_comma_is_not_part_of_the_name():
    """It ends a list of one URL."""
    assert repr(Client("memory:a,")) == repr(Client("memory:a"))
