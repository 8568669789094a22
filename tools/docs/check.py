"""Check the documentation as a code host shows it: links must resolve, and examples must be well formed.

This covers every Markdown file of the project. A relative link must name an existing file, and its fragment a heading
there. Fenced `toml` and `json` must parse, and `python` must compile. Shell commands must be in blocks that can be
run. Links to other sites are not followed, so the check needs no network. `tools/docs/examples.py` tests that the
examples do what they show; this tool lists those that are not run, with the reason.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from tools.docs.examples import Block, blocks

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = ["check_file", "documents", "main"]

ROOT = Path(__file__).resolve().parents[2]
FENCE = re.compile(r"^ *```[^\n]*\n.*?^ *```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\(<?([^)\s>]+)>?(?: \"[^\"]*\")?\)")
HEADING = re.compile(r"^#+ +(.+?) *#*$", re.MULTILINE)
SHELLS = ("bash", "sh", "shell")
CODE_SPAN = re.compile(r"`[^`\n]*`")


def documents() -> list[Path]:
    """Return every Markdown file, including those beside the code."""
    found = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("plugins/*/*.md")]
    return sorted([*found, *ROOT.glob("benchmarks/*.md"), *ROOT.glob("raftkv_*/**/*.md")])


def anchors(text: str) -> set[str]:
    """Return the fragments that link to the headings, formed as the usual renderers do."""
    names = (re.sub(r"[^\w\- ]", "", heading.lower()) for heading in HEADING.findall(FENCE.sub("", text)))
    return {name.strip().replace(" ", "-") for name in names}


def link_faults(path: Path, text: str) -> Iterator[str]:
    """Yield a message for each relative link that does not resolve."""
    for link in LINK.findall(CODE_SPAN.sub("", FENCE.sub("", text))):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, fragment = link.partition("#")
        target = (path.parent / name).resolve() if name else path
        if not target.exists():
            yield f"link to {link}: no such file"
        elif fragment and fragment not in anchors(target.read_text()):
            yield f"link to {link}: no such heading"


def example_fault(example: Block, name: str) -> str | None:
    """Return the error in one example; None if there is none."""
    if example.mark == "not run" and not example.argument:
        return "not run, without a reason"
    if example.language in SHELLS and example.mark != "not run":
        return "commands must be tested: make it a `console` block, or say why it is not run"
    try:
        if example.language == "toml":
            tomllib.loads(example.body)
        elif example.language == "json":
            json.loads(example.body)
        elif example.language == "python" and ">>>" not in example.body:
            compile(example.body, name, "exec")
    except (ValueError, SyntaxError) as error:
        return f"{example.language}: {error}"
    return None


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT)) if path.is_relative_to(ROOT) else path.name


def check_file(path: Path) -> list[str]:
    """Return the errors of one document, each with its location."""
    name = name_of(path)
    faults = [f"{name}: {fault}" for fault in link_faults(path, path.read_text())]
    for example in blocks(path):
        if fault := example_fault(example, name):
            faults.append(f"{name}:{example.line}: {fault}")
    return faults


def main() -> int:
    paths = documents()
    faults = [fault for path in paths for fault in check_file(path)]
    for path in paths:
        for example in blocks(path):
            if example.mark == "not run":
                print(f"{name_of(path)}:{example.line}: not run: {example.argument}")
    print("\n".join([*faults, f"{len(paths)} documents, {len(faults)} faults"]))
    return 1 if faults or not paths else 0


if __name__ == "__main__":
    sys.exit(main())
