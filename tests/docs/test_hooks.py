"""The plain pages lead to every hook and interface; autodoc writes their reference into the site."""

from __future__ import annotations

import pytest

from raftkv_core import hookspecs
from tools.docs.generated import MODULES, ROOT

PAGE = (ROOT / "docs/public-api.md").read_text("utf-8")
HOOKS = [name for name in vars(hookspecs) if name.startswith("raftkv_")]


@pytest.mark.parametrize("module", MODULES)
def test_hooks_page_links_the_source_of_each_module(module: str) -> None:
    """A reader without the built site finds the docstrings."""
    package = module.removesuffix(".stream_transport").removesuffix(".protocol_transport")
    assert f"| [`{package}`](../" in PAGE


def test_guide_names_every_hook() -> None:
    """The guide names them all, the HTTP transport's too."""
    assert HOOKS
    guide = (ROOT / "docs/extend/plugins.md").read_text("utf-8")
    assert [name for name in [*HOOKS, "raftkv_register_http_routes"] if f"`{name}`" not in guide] == []
