"""Lists the public classes, methods and arguments of a release, a line each; runs with the code of any release.

    ../release/.venv/bin/python -I tests/released/signatures.py ../release > tests/released/format-6/signatures.txt

The public modules are those of the release's `docs/public-api.md`. Before that page, they were those of
`offered.txt`. A line has the form that `offered.txt` describes, and each default is written as `...`.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any


class _AnyDefault:
    def __repr__(self) -> str:
        return "..."


def public_modules(checkout: Path) -> list[str]:
    page = checkout / "docs/public-api.md"
    if page.exists():
        return re.findall(r"^\| \[`([\w.]+)`\]", page.read_text(), re.MULTILINE)
    offered = re.findall(r"^\[python (.+)\]", Path(__file__).with_name("offered.txt").read_text(), re.MULTILINE)
    roots = [checkout, *checkout.glob("plugins/*")]
    paths = {name: name.replace(".", "/") for name in offered}
    return [
        name
        for name, path in paths.items()
        if any((root / path).is_dir() or (root / f"{path}.py").exists() for root in roots)
    ]


def is_ours(thing: Any) -> bool:
    return str(getattr(thing, "__module__", "")).startswith("raftkv")


def describe(name: str, thing: Any) -> str:
    """The name, and the parameters if this project defined them."""
    if inspect.isclass(thing):
        is_written = is_ours(thing.__init__) or hasattr(thing, "_fields") or hasattr(thing, "__struct_fields__")
    else:
        is_written = inspect.isroutine(thing) and is_ours(thing)
    if not is_written or getattr(thing, "_is_protocol", False):
        return name
    parameters = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else _AnyDefault())
        for each in inspect.signature(thing).parameters.values()
        if each.name != "self"
    ]
    return f"{name}{inspect.Signature(parameters)}"


def lines(module: Any) -> Iterator[str]:
    for name in sorted(getattr(module, "__all__", ())):
        thing = getattr(module, name)
        yield describe(name, thing)
        bases = filter(is_ours, thing.__mro__) if inspect.isclass(thing) else ()
        for member in sorted({member for base in bases for member in vars(base)}):
            if not member.startswith(("_", "test_")):  # the tests of a contract suite are not for calling
                yield describe(f"{name}.{member}", getattr(thing, member, None))


if __name__ == "__main__":
    for path in public_modules(Path(sys.argv[1])):
        print(f"[python {path}]", *lines(import_module(path)), sep="\n")
