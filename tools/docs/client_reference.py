"""The reference of the Python client, which autodoc writes from the docstrings, and a check that it is complete."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import raftkv_client

__all__ = ["PAGE", "missing_names", "public_names", "reference"]

PAGE = "docs/reference/python-client.html"

_CLASSES = {
    "Clients": ("Client", "AsyncClient"),
    "Locks and leases": ("Lock", "Lease", "client.Flag", "AsyncLock", "AsyncLease", "aio.AsyncFlag"),
    "Watches and views": ("Watch", "Stream", "AsyncStream", "View", "AsyncView", "snapshots.Snapshot"),
    "Results": ("Entry", "Change", "Transacted", "Line", "Version", "RevertPlan", "KeyRevert", "Quota", "Usage"),
}
_HANDLES = (*_CLASSES["Locks and leases"], *_CLASSES["Watches and views"])
"""Only a client creates these, so the reference omits their constructors' arguments."""
_MODULES = {
    "Transactions": "raftkv_client.transactions",
    "pydantic-settings": "raftkv_client.contrib.pydantic_settings",
    "Celery": "raftkv_client.contrib.celery",
    "APScheduler": "raftkv_client.contrib.apscheduler",
}


def reference() -> str:
    """Return the sections of the page, as directives for autodoc."""
    errors = [name for name in raftkv_client.__all__ if issubclass(getattr(raftkv_client, name), Exception)]
    sections = {title: [_class_directive(name) for name in names] for title, names in _CLASSES.items()}
    sections["Errors"] = [f".. autoexception:: raftkv_client.{name}\n   :show-inheritance:" for name in errors]
    for title, module in _MODULES.items():
        sections[title] = [f"Import these from ``{module}``.", f".. automodule:: {module}\n   :no-ignore-module-all:"]
    return "\n".join(
        f"## {title}\n\n```{{eval-rst}}\n" + "\n\n".join(directives) + "\n```\n"
        for title, directives in sections.items()
    )


def _class_directive(name: str) -> str:
    signature = "()" if name in _HANDLES else ""
    return f".. autoclass:: raftkv_client.{name}{signature}\n   :inherited-members: tuple, Mapping"


def public_names() -> Iterator[str]:
    """Yield the full name of everything that the client exports, with the methods and fields of its classes."""
    for module in map(import_module, ["raftkv_client", *_MODULES.values()]):
        for name in module.__all__:
            yield f"{module.__name__}.{name}"
            for member in _members(getattr(module, name)):
                yield f"{module.__name__}.{name}.{member}"


def _members(exported: object) -> list[str]:
    if not inspect.isclass(exported):
        return []
    classes = [exported] if issubclass(exported, Exception) else exported.__mro__  # an error links to its base
    ours = [each for each in classes if each.__module__.startswith("raftkv_client")]
    return sorted({name for each in ours for name in vars(each) if not name.startswith("_")})


def missing_names(site: Path) -> Iterator[str]:
    """Yield a message for each public name that has no entry in the built site."""
    page = (site / PAGE).read_text("utf-8")
    for name in public_names():
        if f'id="{name}"' not in page:
            yield f"{PAGE} lacks {name}; add it in tools/docs/client_reference.py"
