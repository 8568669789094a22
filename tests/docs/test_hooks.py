"""The built reference has every hook, descriptor, interface and error, with the signatures of the code."""

from __future__ import annotations

import dataclasses
import inspect
import re
from typing import Any, get_args

import pytest

from raftkv_core import errors, hookspecs
from raftkv_core.interfaces import consensus, log, storage, transport
from tools.docs.generated import ROOT, built
from tools.docs.interface_reference import MODULES

PAGE = (ROOT / "docs/hooks.md").read_text("utf-8")
TEXT = built(PAGE)
HOOKS = [name for name in vars(hookspecs) if name.startswith("raftkv_")]
DESCRIPTORS = [*get_args(hookspecs.Descriptor), hookspecs.Listener]
INTERFACES = [
    each
    for module in (consensus, log, storage, transport)
    for each in map(vars(module).get, module.__all__)
    if inspect.isclass(each)
]


def squeezed(text: str) -> str:
    """Without what does not matter in a signature: blanks, quotes, commas before brackets, lines in numbers."""
    return re.sub(r",(?=[)\]])|(?<=\d)_(?=\d)", "", re.sub(r"[\s'\"]", "", text))


def section(title: str) -> str:
    """The text under a heading, up to the next one."""
    match = re.search(rf"^#### `{title}`\n(.*?)(?=^##|\Z)", TEXT, re.MULTILINE | re.DOTALL)
    assert match is not None, title
    return match[1]


@pytest.mark.parametrize("name", HOOKS)
def test_every_hook_is_there_with_its_signature(name: str) -> None:
    """And with when it is called."""
    text = section(name)
    hook = getattr(hookspecs, name)
    assert squeezed(f"def {name}{inspect.signature(hook)}") in squeezed(text)
    assert hook.__doc__ in text


@pytest.mark.parametrize("descriptor", DESCRIPTORS, ids=lambda each: each.__name__)
def test_every_field_of_a_descriptor_is_there(descriptor: Any) -> None:
    """With its type."""
    rows = re.findall(r"^\| `(\w+)` \| `(.+?)` \|", section(descriptor.__name__), re.MULTILINE)
    expected = [(field.name, str(field.type).replace("|", "\\|")) for field in dataclasses.fields(descriptor)]
    assert [(name, squeezed(kind)) for name, kind in rows] == [(name, squeezed(kind)) for name, kind in expected]


@pytest.mark.parametrize("interface", INTERFACES, ids=lambda each: each.__name__)
def test_every_public_method_of_an_interface_is_there_with_its_signature(interface: Any) -> None:
    """Those that a plugin must implement, those that it may, and those that it is given."""
    text = squeezed(section(interface.__name__))
    fields = getattr(interface, "__dataclass_fields__", {})  # a default may be a function
    for name, value in ((name, value) for name, value in vars(interface).items() if name not in fields):
        method = getattr(value, "fget", None) or getattr(value, "__func__", value)
        is_abstract = name in getattr(interface, "__abstractmethods__", ())
        if inspect.isfunction(method) and method.__module__ == interface.__module__ and not name.startswith("_"):
            decorator = "@abstractmethod" if is_abstract else ""
            assert squeezed(f"{decorator}{'async' * inspect.iscoroutinefunction(method)}def {name}") in text, name
            assert squeezed(f"def {name}{inspect.signature(method)}") in text, name
        else:
            assert not is_abstract or name == "__init__", name


def test_there_are_as_many_as_there_should_be() -> None:
    """The lists above are not empty by mistake."""
    assert (len(HOOKS), len(DESCRIPTORS)) == (4, 5)
    assert {consensus.Consensus, consensus.Machine, storage.Storage, storage.Restore, transport.Store} <= set(
        INTERFACES
    )


@pytest.mark.parametrize("module", MODULES)
def test_the_page_links_the_source_of_each_module(module: str) -> None:
    """A reader without the built site finds the docstrings."""
    package = module.removesuffix(".streams")
    assert re.search(
        rf"^\| \[`{re.escape(package)}`\]\(\.\./[^)]*{package.replace('.', '/')}(\.py)?\) \|", PAGE, re.MULTILINE
    )


def test_an_author_finds_every_hook_without_the_site() -> None:
    """The guide names them all, the HTTP transport's too."""
    guide = (ROOT / "docs/plugins.md").read_text("utf-8")
    assert [name for name in [*HOOKS, "raftkv_register_http_routes"] if f"`{name}`" not in guide] == []


@pytest.mark.parametrize("name", [name for name in errors.__all__ if name != "RequestOutcome"])
def test_every_error_is_there(name: str) -> None:
    """With when it occurs."""
    assert re.search(rf"^\| `{name}` \| .{{10,}} \|$", TEXT, re.MULTILINE)
