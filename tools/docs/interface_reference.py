"""Writes the reference for plugin authors into the built site: hooks, descriptors, interfaces, errors.

It reads the source and not the imported classes: there every signature stands as its author wrote it, and the text
about a field stands under the field.
"""

from __future__ import annotations

import ast
import importlib.util
import inspect
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ["MODULES", "reference"]

MODULES: Final = (
    "raftkv_core.hookspecs",
    "raftkv_transport_http_falcon.hookspecs",
    "raftkv_core.interfaces.storage",
    "raftkv_core.interfaces.consensus",
    "raftkv_core.interfaces.log",
    "raftkv_core.interfaces.transport",
    "raftkv_server.frontend.streams",
    "raftkv_core.values",
)
"""What plugin authors import, in the order of the page. A module that is not installed is left out."""

_Function = ast.FunctionDef | ast.AsyncFunctionDef


class _Source(NamedTuple):
    lines: list[str]
    tree: ast.Module


@cache
def _source(module: str) -> _Source:
    spec = importlib.util.find_spec(module)
    assert spec is not None
    assert spec.origin is not None
    text = Path(spec.origin).read_text("utf-8")
    return _Source(text.splitlines(), ast.parse(text))


def reference() -> str:
    """The whole reference, a section for each module."""
    installed = [name for name in MODULES if importlib.util.find_spec(name.partition(".")[0])]
    return "\n\n".join([*map(_module, installed), "### `raftkv_core.errors`", _errors("raftkv_core.errors")])


def _module(name: str) -> str:
    """What the module says about itself, its hooks, and its public classes."""
    source = _source(name)
    parts = [f"### `{name}`", ast.get_docstring(source.tree) or ""]
    for each in source.tree.body:
        if isinstance(each, ast.ClassDef) and not each.name.startswith("_") and _text(each):
            parts += [f"#### `{each.name}`", *_class(each, source.lines)]
        elif isinstance(each, _Function) and _has(each, "hookspec"):
            parts += [f"#### `{each.name}`", *_function(each, source.lines)]
    return "\n\n".join(part for part in parts if part)


def _class(owner: ast.ClassDef, lines: list[str]) -> Iterator[str]:
    """What it is, its fields, and its methods with their signatures."""
    yield _text(owner)
    yield from _fields(owner)
    for each in owner.body:
        if isinstance(each, _Function) and (each.name == "__init__" or not each.name.startswith("_")):
            yield from _function(each, lines)


def _function(function: _Function, lines: list[str]) -> Iterator[str]:
    """Yield a function's signature as written in the source, then its docstring."""
    first = min([function.lineno, *(each.lineno for each in function.decorator_list)])
    body = function.body[0]
    is_alone = not lines[body.lineno - 1][: body.col_offset].strip()  # otherwise it is the `...` of a stub
    last = body.lineno - is_alone
    text = inspect.cleandoc("\n".join(lines[first - 1 : last]))
    text = re.sub(r"(?m)  # noqa.*$|: \.\.\.$|^@hookspec\n", "", text).removesuffix(":")
    yield f"```py\n{text}\n```"
    if contract := _text(function):
        yield contract


def _errors(module: str) -> str:
    """The tree at the top of the module of errors, as a table."""
    tree = (ast.get_docstring(_source(module).tree) or "").split("```")[1]
    found = [match for line in tree.strip().splitlines() if (match := re.fullmatch(r"\W*(\w+)(?: +(.+))?", line))]
    rows = [f"| `{match[1]}` | {match[2] or 'any of these'} |" for match in found]
    return "\n".join(["| error | when |", "|---|---|", *rows])


def _fields(owner: ast.ClassDef) -> Iterator[str]:
    """Yield a table of the class's fields, with their defaults and descriptions."""
    rows = []
    for each, after in zip(owner.body, [*owner.body[1:], None], strict=True):
        if isinstance(each, ast.AnnAssign):
            kind = ast.unparse(each.annotation).replace("|", "\\|")
            rows.append((f"`{ast.unparse(each.target)}`", f"`{kind}`", _default(each.value), _said(after)))
        elif isinstance(each, ast.Assign):
            rows.append((f"`{ast.unparse(each.targets[0])}`", "", _default(each.value), _said(after)))
    heads = ("field", "type", "default", "meaning")
    kept = [number for number in range(len(heads)) if any(row[number] for row in rows)]
    if rows:
        table = [heads, ("---",) * len(heads), *rows]
        yield "\n".join(f"| {' | '.join(row[number] for number in kept)} |" for row in table)


def _default(value: ast.expr | None) -> str:
    if value is None:
        return ""
    factory = re.fullmatch(r"field\(default_factory=(.+)\)", text := ast.unparse(value))
    given = re.fullmatch(r"field\(default=lambda .*?: (.+)\)", text)
    return f"`{factory[1]}()`" if factory else f"`{given[1]}`" if given else f"`{text}`"


def _said(node: ast.stmt | None) -> str:
    """Return the description under a field."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
        return " ".join(inspect.cleandoc(node.value.value).split()).replace("|", "\\|")
    return ""


def _has(function: _Function, decorator: str) -> bool:
    return any(isinstance(each, ast.Name) and each.id == decorator for each in function.decorator_list)


def _text(node: _Function | ast.ClassDef) -> str:
    return ast.get_docstring(node) or ""
