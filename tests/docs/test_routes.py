"""The manual has every HTTP route, on a code host as well as in the built site."""

from __future__ import annotations

import re

from tools.docs.check import ROOT, link_faults
from tools.docs.generated import built
from tools.docs.http_reference import DOCS

PAGE = (ROOT / DOCS).read_text("utf-8")


def test_markdown_page_lists_every_route() -> None:
    """The overview has the paths of the built table and no others, each with its listener and methods."""
    routes = {
        (listener, method, path)
        for listener, methods, path in re.findall(r"^\| (\w+) \| ([A-Z, ]+) \| `(.+?)` ", built(PAGE), re.MULTILINE)
        for method in methods.split(", ")
        if method != "HEAD"
    }
    overview = PAGE.partition("<!-- built: routes -->")[2].partition("<!-- end -->")[0]
    listed = {
        (listener, method, path)
        for listener, cell in re.findall(r"^\| (\w+) \| .+ \| (.+) \|$", overview, re.MULTILINE)
        for methods, paths in re.findall(r"([A-Z][A-Z, ]+) ((?:`[^`]+`(?:, )?)+)", cell)
        for method in methods.split(", ")
        for path in re.findall(r"`(.+?)`", paths)
    }
    assert len(routes) > 50
    assert listed == routes


def test_links_in_the_generated_route_table_resolve() -> None:
    """The routes' descriptions link only headings that the manual has."""
    assert list(link_faults(ROOT / DOCS, built(PAGE))) == []
