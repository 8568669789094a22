"""A Sphinx extension that shows a linked source file as a page, where MyST would offer a download.

Sphinx's own `viewcode` shows only the Python modules that autodoc describes.
"""

from __future__ import annotations

from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Any

from docutils import nodes
from sphinx import addnodes

__all__ = ["setup"]

_LEXERS = {".py": "python", ".go": "go", ".proto": "proto", ".toml": "toml", ".yml": "yaml", ".json": "json"}

_linked: set[str] = set()
"""Paths from the repository's root. Each build reads all pages, in one process."""


def _link_to_pages(app: Any, doctree: Any) -> None:
    for download in list(doctree.findall(addnodes.download_reference)):
        path, _absolute = app.env.relfn2path(download["reftarget"], app.env.docname)
        _linked.add(path)
        url = app.builder.get_relative_uri(app.env.docname, f"source/{path}")
        download.replace_self(nodes.reference("", "", *download.children, refuri=url, internal=True))


def _render_pages(app: Any) -> Iterator[tuple[str, dict[str, str], str]]:
    for path in sorted(_linked):
        file = Path(app.srcdir, path)
        code = app.builder.highlighter.highlight_block(file.read_text("utf-8"), _LEXERS.get(file.suffix, "text"))
        body = f'<h1>{escape(file.name)}</h1><p><code>{escape(path)}</code></p><div class="source-file">{code}</div>'
        yield f"source/{path}", {"title": file.name, "body": body}, "page.html"


def setup(app: Any) -> None:
    app.connect("doctree-read", _link_to_pages, priority=400)  # before Sphinx collects the downloads
    app.connect("html-collect-pages", _render_pages)
