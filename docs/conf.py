"""How `make docs` turns the Markdown of this repository into a site.

The pages are plain Markdown and read well on a code host too. The site adds the tree of contents, from the lists of
docs/index.md, and the reference of commands, client and interfaces, from the code. Sources are taken from the
repository's root, so that the changelog and the guide for contributors are pages where they stand.
"""

from __future__ import annotations

import builtins
import posixpath
import re
from typing import Any

from markdown_it import MarkdownIt
from sphinx import addnodes

from raftkv_core import __version__
from tools.docs.generated import built

project = "RaftKV"
author = "the RaftKV authors"
version = release = __version__

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_copybutton", "tools.docs.source_pages"]
root_doc = "docs/index"
include_patterns = [
    "docs/*.md",
    "docs/*/*.md",
    "docs/examples/*/README.md",
    "benchmarks/README.md",
    "plugins/auth_jwt/README.md",
    "plugins/backup/README.md",
    "plugins/check_schema/README.md",
    "plugins/consensus_pysyncobj/README.md",
    "plugins/consensus_sidecar_grpc/README.md",
    "plugins/consensus_sidecar_grpc/docs-boundary.md",
    "plugins/console/README.md",
    "plugins/transport_etcd/README.md",
    "plugins/transport_http_falcon/README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
]
exclude_patterns = [".*", "build", "dist", "site", "data", "tests", "tools"]
templates_path = ["_templates"]

autodoc_default_options = {"members": True, "undoc-members": True, "ignore-module-all": True}
autodoc_member_order = "bysource"
autoclass_content = "both"
autodoc_inherit_docstrings = False
python_maximum_signature_line_length = 100
add_module_names = False
toc_object_entries_show_parents = "hide"

nitpicky = True
nitpick_ignore_regex = [("py:.*", ".*")]  # types of other libraries have no page here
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
copybutton_exclude = ".go"  # output, which may begin with dots like a prompt
copybutton_prompt_text = r"\$ |> |>>> |\.\.\. "
copybutton_prompt_is_regexp = True
copybutton_line_continuation_character = "\\"
pygments_style = "friendly"
pygments_dark_style = "github-dark"

_SECTION = re.compile(r"^## (?P<caption>.+)\n(?P<body>(?:(?!## ).*\n?)*)", re.MULTILINE)
_OF_NAMED_TUPLES = re.compile(r"^(Alias for field number|Create new instance of) .*")
_ARGUMENT = re.compile(r"(?:(?<=\n\n)|(?<=\.\n))([a-z_]+(?:, [a-z_]+)*): ")
"""The start of an argument's description. Markdown would join such lines into one paragraph."""
_DESIGN_LINK = re.compile(r"\[(?P<text>[^\]]+)\]\((?P<path>[^)#]*DESIGN\.md)(?:#[^)]*)?\)")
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


def _unlink_design_notes(page: str, text: str) -> str:
    """Replace each link to design notes by their path in the repository, because the site does not have them."""

    def name_file(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join(posixpath.dirname(page), link["path"]))
        return f"{link['text']} (`{path}`)"

    return _DESIGN_LINK.sub(name_file, text)


def _complete(_app: Any, name: str, source: list[str]) -> None:
    source[0] = _unlink_design_notes(name, built(source[0]))
    if name == root_doc:
        source[0] += "\n" + contents(source[0])
    elif name.startswith(("docs/examples/", "plugins/")):  # another page links it
        source[0] = "---\norphan: true\n---\n" + source[0]


def _render_docstring(_app: Any, _what: str, _name: str, _object: Any, _options: Any, lines: list[str]) -> None:
    """Docstrings are Markdown, and autodoc expects reStructuredText."""
    text = _OF_NAMED_TUPLES.sub("", "\n".join(lines))
    html = MarkdownIt("js-default").render(_ARGUMENT.sub(r"- **\1**: ", text))
    lines[:] = [".. raw:: html", "", *(f"   {line}" for line in html.splitlines()), ""] if html else []


def _tidy_signature(*arguments: Any) -> tuple[str, str] | None:
    """Show a default that is a class by its name, and one that is a function as `...`."""
    *_, signature, returned = arguments
    signature = re.sub(r"<class '[\w.]*?(\w+)'>", r"\1", signature or "")
    return (re.sub(r"<function \S+>|<factory>", "...", signature), returned) if signature else None


def _unlink_builtins(_app: Any, doctree: Any) -> None:
    """Sphinx would link the type `bytes` to a field of that name."""
    for reference in list(doctree.findall(addnodes.pending_xref)):
        if reference["refdomain"] == "py" and hasattr(builtins, reference["reftarget"]):
            reference.replace_self(reference.children)


def setup(app: Any) -> dict[str, bool]:
    app.connect("source-read", _complete)
    app.connect("doctree-read", _unlink_builtins)
    app.connect("autodoc-process-docstring", _render_docstring)
    app.connect("autodoc-process-signature", _tidy_signature)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
