"""The reading guide in the package's docstring is complete."""

from __future__ import annotations

import re
from pathlib import Path

from raftkv_server import node

ASIDE = {"__init__", "__main__", "__pycache__", "DESIGN"}


def test_package_docstring_lists_every_module() -> None:
    """The docstring of `raftkv_server.node` lists each of its modules once, and none that no longer exists."""
    assert node.__doc__ is not None
    listed = re.findall(
        r"^    ([a-z_]+(?:, [a-z_]+)*)/?  +\S", node.__doc__.partition("in this order")[2], re.MULTILINE
    )
    names = [name for line in listed for name in line.split(", ")]
    modules = {path.stem for path in Path(node.__path__[0]).iterdir()}
    assert sorted(names) == sorted(modules - ASIDE)
