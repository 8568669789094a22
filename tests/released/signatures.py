"""Lists the public classes, methods and arguments of a release, a line each.

The public modules are those of `docs/public-api.md`. A line has the form that `offered.txt` describes, and each
default is written as `...`.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any


class _AnyDefault:
    def __repr__(self) -> str:
        return "..."


def public_modules(checkout: Path) -> list[str]:
    return re.findall(r"^\| \[`([\w.]+)`\]", (checkout / "docs/public-api.md").read_text(), re.MULTILINE)


def is_ours(thing: Any) -> bool:
    return str(getattr(thing, "__module__", "")).startswith("raftkv")


def describe(name: str, thing: Any) -> str:
    """The name, and the parameters if this project defined them."""
    if inspect.isclass(thing):
        is_written = is_ours(thing.__init__) or hasattr(thing, "_fields") or hasattr(thing, "__struct_fields__")
    else:
        is_written = inspect.isroutine(thing) and callable(thing) and is_ours(thing)
    # Only pytest passes the arguments of a fixture.
    is_fixture = getattr(thing, "__module__", "") == "raftkv_testing.fixtures"
    if not is_written or is_fixture or getattr(thing, "_is_protocol", False):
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


def list_signatures(checkout: Path) -> Iterator[str]:
    for path in public_modules(checkout):
        yield f"[python {path}]"
        yield from lines(import_module(path))
