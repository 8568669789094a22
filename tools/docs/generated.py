"""Writes the parts of the documentation that follow from the code.

    python -m tools.docs.generated            # write tables in pages, and files under config/ and charts/
    python -m tools.docs.generated --check    # list outdated files, and fail if there are any

A page marks the place with two comments, and the text between them is replaced:

    <!-- table: settings -->
    <!-- end -->

Other long reference texts are not kept in the repository. `make docs` writes them into the site, in the place of what
the page says between `<!-- built: commands -->` and `<!-- end -->`.

Tables and files with options of a plugin that is not installed are left as they are, so the core alone can check the
rest.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from raftkv_core.registry import Registry
from tools.docs import client_reference, command_line_reference, configuration_reference, http_reference
from tools.packaging import chart

__all__ = ["MODULES", "built", "outdated"]

ROOT = Path(__file__).resolve().parents[2]

MODULES = (
    "raftkv_core.hookspecs",
    "raftkv_transport_http_falcon.hookspecs",
    "raftkv_core.interfaces.storage",
    "raftkv_core.interfaces.consensus",
    "raftkv_core.interfaces.log",
    "raftkv_core.interfaces.store",
    "raftkv_core.interfaces.transport",
    "raftkv_core.interfaces.extensions",
    "raftkv_server.frontend.stream_transport",
    "raftkv_server.frontend.protocol_transport",
    "raftkv_core.values",
    "raftkv_core.errors",
)
"""What plugin authors import, in the order of the page. Autodoc writes their reference (docs/conf.py)."""
_AUTODOC = "### `{0}`\n\n```{{eval-rst}}\n.. automodule:: {0}\n```\n"

_PLACE = re.compile(r"(<!-- (?P<kind>table|http|client): (?P<name>\S+) -->\n).*?(<!-- end -->)", re.DOTALL)

_BUILT = re.compile(r"<!-- built: (?P<name>\w+) -->\n.*?<!-- end -->", re.DOTALL)
_REFERENCES = {
    "commands": command_line_reference.reference,
    "interfaces": lambda: "\n".join(map(_AUTODOC.format, MODULES)),
    "options": configuration_reference.reference,
    "routes": http_reference.reference,
}


def built(text: str) -> str:
    """Return a page as the built site shows it, with the generated references filled in."""
    return _BUILT.sub(lambda match: _REFERENCES[match["name"]](), text)


def outdated(registry: Registry, root: Path = ROOT) -> Iterator[tuple[Path, str]]:
    """Yield the files that differ from the code, with their new content."""
    for name, text in (*configuration_reference.files(registry), *chart.generated_files(ROOT)):
        yield from _if_changed(root / name, text)
    for page in (configuration_reference.DOCS, http_reference.DOCS, client_reference.DOCS):
        path = root / page
        yield from _if_changed(path, _PLACE.sub(lambda match: _fill(match, registry), path.read_text("utf-8")))


def _if_changed(path: Path, text: str) -> Iterator[tuple[Path, str]]:
    if not path.exists() or path.read_text("utf-8") != text:
        yield path, text


def _fill(match: re.Match[str], registry: Registry) -> str:
    name = match["name"]
    fillers = {
        "table": lambda: configuration_reference.table(name, registry),
        "http": http_reference.errors,
        "client": client_reference.reference,
    }
    text = fillers[match["kind"]]()
    return match[0] if text is None else f"{match[1]}{text}\n{match[4]}"


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--check", action="store_true", help="write nothing; fail if anything is out of date")
    check = parser.parse_args().check
    registry = Registry.discover()
    for name in configuration_reference.PLUGIN_TABLES:
        kind, _, plugin = name.partition(".")
        if plugin not in registry.names(kind):
            print(
                f"{kind} {plugin} is not installed: tables and files with its options are left as they are",
                file=sys.stderr,
            )
    changed = list(outdated(registry))
    for path, text in changed:
        print(f"{path.relative_to(ROOT)}: {'out of date' if check else 'written'}")
        if not check:
            path.write_text(text, "utf-8")
    if changed and check:
        print("run: python -m tools.docs.generated", file=sys.stderr)
    return int(bool(changed and check))


if __name__ == "__main__":
    sys.exit(main())
