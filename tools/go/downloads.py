"""Describe the Go modules that a build is about to download, so that the user expects the traffic."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

__all__ = ["describe", "missing", "required"]

_REQUIREMENT = re.compile(r"^(?:require |\t)(\S+) (v\S+)", re.MULTILINE)


def required(module: Path) -> list[tuple[str, str]]:
    """Return the path and version of each module in go.mod."""
    return _REQUIREMENT.findall((module / "go.mod").read_text())


def missing(modules: list[tuple[str, str]], cache: Path) -> list[tuple[str, str]]:
    """Return the modules that are not in Go's module cache."""
    return [each for each in modules if not (cache / re.sub("[A-Z]", _escaped, "@".join(each))).is_dir()]


def describe(modules: list[tuple[str, str]], proxy: str) -> str:
    """Name the modules and their source. A password in the proxy's address is left out."""
    names = textwrap.fill(
        ", ".join(path for path, _version in modules),
        100,
        initial_indent="    ",
        subsequent_indent="    ",
        break_on_hyphens=False,
    )
    source = re.sub(r"//[^/@]*@", "//", proxy)
    return f"these Go modules, as far as it needs them, from {source}; go.sum has their checksums:\n{names}"


def _escaped(capital: re.Match[str]) -> str:
    return f"!{capital[0].lower()}"
