"""The reference of the Python client in Markdown, from its docstrings.

The source is parsed and not imported, so the text is the same on every Python, and needs no optional library.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path

__all__ = ["DOCS", "reference"]

DOCS = "docs/reference/python-client.md"
_PACKAGE = Path(__file__).resolve().parents[2] / "raftkv_client"

_CLASSES = {
    "Clients": ("Client", "AsyncClient"),
    "Locks and leases": ("Lock", "Lease", "Flag", "AsyncLock", "AsyncLease", "AsyncFlag"),
    "Watches and views": ("Watch", "Stream", "AsyncWatch", "AsyncStream", "View", "AsyncView", "Snapshot"),
    "Results": ("Entry", "Change", "Transacted", "Line", "Version", "RevertPlan", "KeyRevert", "Quota", "Usage"),
}
_HANDLES = (*_CLASSES["Locks and leases"], *_CLASSES["Watches and views"])
"""Only a client creates these, so the reference omits their constructors."""
_MODULES = {
    "Errors": "errors",
    "Transactions": "transactions",
    "pydantic-settings": "contrib.pydantic_settings",
    "Celery": "contrib.celery",
    "APScheduler": "contrib.apscheduler",
}
_INTERNAL = ("error_of", "Outcome")
_ARGUMENT = re.compile(r"(?m)^(\w+(?:, \w+)*): ")
_Function = ast.FunctionDef | ast.AsyncFunctionDef


def reference() -> str:
    """Return the sections of the page."""
    blocks = []
    for title, names in _CLASSES.items():
        blocks.append(f"## {title}")
        for name in names:
            blocks += _describe_class(_classes()[name])
    for title, module in _MODULES.items():
        blocks += [f"## {title}", f"Import these from `raftkv_client.{module}`.", *_describe_module(module)]
    return "\n\n".join(filter(None, blocks))


@cache
def _parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text("utf-8"))


@cache
def _classes() -> dict[str, ast.ClassDef]:
    """Return the classes of the client's library by name."""
    paths = sorted((*_PACKAGE.glob("*.py"), *_PACKAGE.glob("steps/*.py")))
    return {node.name: node for path in paths for node in _parse(path).body if isinstance(node, ast.ClassDef)}


def _describe_module(module: str) -> Iterator[str]:
    """Yield the entries of the classes and functions in a module's `__all__`, in the order of the source."""
    body = _parse(_PACKAGE / f"{module.replace('.', '/')}.py").body
    [exported] = (node.value for node in body if isinstance(node, ast.Assign) and _name_of(node) == "__all__")
    names = set(ast.literal_eval(exported)).difference(_INTERNAL)
    for node, text in _with_docstrings(body):
        if _name_of(node) not in names:
            continue
        if isinstance(node, ast.ClassDef):
            yield from _describe_class(node)
        else:
            yield from (f"### {_name_of(node)}", _signature(node), _markdown(text))


def _describe_class(node: ast.ClassDef) -> Iterator[str]:
    yield f"### {node.name}"
    yield _markdown(ast.get_docstring(node) or "")
    bases = [each for each in _bases(node) if _is_listed(each)]
    if bases:
        yield f"It also has everything of [`{bases[0].name}`](#{bases[0].name.lower()})."
    for name, (member, text) in _members(node).items():
        is_constructor = name == "__init__" and node.name not in _HANDLES
        if is_constructor or not name.startswith("_"):
            yield from (
                f"#### {node.name}{'()' if is_constructor else f'.{name}'}",
                _signature(member),
                _markdown(text),
            )


def _is_listed(node: ast.ClassDef) -> bool:
    """Return whether a class has an entry of its own in the reference."""
    return _is_error(node) or any(node.name in names for names in _CLASSES.values())


def _is_error(node: ast.ClassDef) -> bool:
    return node.name.endswith("Error") or any(map(_is_error, _bases(node)))


def _bases(node: ast.ClassDef) -> list[ast.ClassDef]:
    names = (ast.unparse(base).partition("[")[0] for base in node.bases)
    return [_classes()[name] for name in names if name in _classes()]


def _members(node: ast.ClassDef) -> dict[str, tuple[ast.stmt, str]]:
    """Return a class's methods and fields with their docstrings, and those of bases that have no entry."""
    members: dict[str, tuple[ast.stmt, str]] = {}
    for base in _bases(node):
        if not _is_listed(base):
            members |= _members(base)
    for member, text in _with_docstrings(node.body):
        decorators = map(ast.unparse, getattr(member, "decorator_list", ()))
        if not any(each == "overload" or each.endswith((".setter", ".deleter")) for each in decorators):
            members[_name_of(member)] = member, text
    return members


def _with_docstrings(body: list[ast.stmt]) -> Iterator[tuple[ast.stmt, str]]:
    """Yield each definition with its docstring. That of a field or a constant is the string that follows it."""
    for node, following in pairwise([*body, ast.Pass()]):
        if isinstance(node, _Function | ast.ClassDef):
            yield node, ast.get_docstring(node) or ""
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            yield node, ast.get_docstring(ast.Module([following], [])) or ""


def _name_of(node: ast.stmt) -> str:
    if isinstance(node, _Function | ast.ClassDef):
        return node.name
    return ast.unparse(node).partition("=")[0].partition(":")[0].strip()


def _signature(node: ast.stmt) -> str:
    """Return a definition's signature as inline code."""
    if not isinstance(node, _Function):
        return f"`{ast.unparse(node)}`"
    result = ast.unparse(node.returns) if node.returns else "None"
    if "property" in map(ast.unparse, node.decorator_list):
        return f"`{node.name}: {result}`"
    parameters = re.sub(r"^self(: \w+)?(, )?", "", ast.unparse(node.args))
    # Put spaces around the `=` of each default, but not inside a string such as '!='.
    parameters = re.sub(r"('[^']*')|=", lambda match: match[1] or " = ", parameters)
    prefix = "async " if isinstance(node, ast.AsyncFunctionDef) else ""
    return f"`{prefix}{node.name}({parameters}) -> {result}`"


def _markdown(docstring: str) -> str:
    """Turn the paragraphs that describe arguments, as in `timeout: seconds …`, into lists."""
    paragraphs = []
    for paragraph in docstring.split("\n\n"):
        describes_arguments = _ARGUMENT.match(paragraph)
        paragraphs.append(_ARGUMENT.sub(r"- `\1`: ", paragraph) if describes_arguments else paragraph)
    return "\n\n".join(paragraphs)
