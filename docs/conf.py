"""How `make docs` turns the Markdown of this repository into a site.

The pages are plain Markdown and read well on a code host too. The site adds the tree of contents, from the lists of
docs/index.md, and the reference of commands and interfaces, from the code. Sources are taken from the repository's
root, so that the changelog and the guide for contributors are pages where they stand.
"""

from __future__ import annotations

import re
from typing import Any

from raftkv_core import __version__
from tools.docs.generated import built

project = "RaftKV"
author = "the RaftKV authors"
version = release = __version__

extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = [
    "docs/*.md",
    "docs/examples/*/README.md",
    "benchmarks/README.md",
    "plugins/consensus_pysyncobj/README.md",
    "plugins/consensus_sidecar_grpc/README.md",
    "plugins/consensus_sidecar_grpc/docs-boundary.md",
    "plugins/transport_etcd/README.md",
    "plugins/transport_http_falcon/README.md",
    "**/DESIGN.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
]
exclude_patterns = [".*", "build", "dist", "site", "data", "tests", "tools"]
templates_path = ["_templates"]

nitpicky = True
myst_heading_anchors = 4
myst_links_external_new_tab = False

html_theme = "furo"
html_title = f"RaftKV {release}"
html_copy_source = False
html_show_sourcelink = False
html_show_copyright = False
html_show_sphinx = False
html_additional_pages = {"index": "redirect.html"}
html_static_path = ["_static"]
html_css_files = ["raftkv.css"]
pygments_style = "friendly"
pygments_dark_style = "github-dark"

_SECTION = re.compile(r"^## (?P<caption>.+)\n(?P<body>(?:(?!## ).*\n?)*)", re.MULTILINE)
_PAGE = re.compile(r"^- \[[^\]]+\]\((?P<page>[^)#:]+)\.md\)", re.MULTILINE)


def contents(index: str) -> str:
    """The hidden tree of contents that the sections and lists of the start page stand for."""
    trees = []
    for section in _SECTION.finditer(index):
        if pages := _PAGE.findall(section["body"]):
            trees.append(
                f"```{{toctree}}\n:hidden:\n:caption: {section['caption']}\n\n" + "\n".join(pages) + "\n```\n"
            )
    return "\n".join(trees)


def _complete(_app: Any, name: str, source: list[str]) -> None:
    source[0] = built(source[0])
    if name == root_doc:
        source[0] += "\n" + contents(source[0])
    elif name.startswith(("benchmarks/", "docs/examples/", "plugins/", "raftkv_")):  # another page links it
        source[0] = "---\norphan: true\n---\n" + source[0]


def setup(app: Any) -> dict[str, bool]:
    app.connect("source-read", _complete)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
