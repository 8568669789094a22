"""Collect the licences of everything linked into a Go program; they must accompany the program.

This includes the Go standard library. A text that several modules share appears once.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

from tools.go.programs import Go, run_go

__all__ = ["licenses"]

_NAMES = re.compile(r"(LICEN[CS]E|COPYING|NOTICE|PATENTS)([.-].*)?", re.IGNORECASE)


def licenses(go: Go, module: Path, package: str) -> str:
    """Return the text of all licences. Raises RuntimeError if a module has none."""
    of_text: dict[str, list[str]] = {}
    for name, folder in sorted(_linked(go, module, package).items()):
        texts = [path.read_text() for path in sorted(folder.iterdir()) if _NAMES.fullmatch(path.name)]
        if not texts:
            raise RuntimeError(f"{name} has no licence in {folder}")
        for text in texts:
            of_text.setdefault("\n".join(line.rstrip() for line in text.strip().splitlines()), []).append(name)
    head = (
        f"{package.rsplit('/', maxsplit=1)[-1]} is linked of the Go modules below, unchanged. The source of each is"
        " what\n`go mod download MODULE@VERSION` brings.\n"
    )
    return "\n".join([head, *(f"{'=' * 80}\n{chr(10).join(names)}\n\n{text}\n" for text, names in of_text.items())])


def _linked(go: Go, module: Path, package: str) -> dict[str, Path]:
    """Return the folder of each linked module, by name and version."""
    shown = '{"name": "{{.Path}}@{{.Version}}", "folder": {{printf "%q" .Dir}}}'
    each_module = "{{with .Module}}{{if not .Main}}" + shown + "{{end}}{{end}}"
    lines = run_go(go, ["list", "-deps", "-f", each_module, package], module).splitlines()
    found = {each["name"]: Path(each["folder"]) for each in map(json.loads, lines)}
    # Some distributions of Go omit its licence; the golang.org/x packages have the same one.
    (neighbour,) = (folder for name, folder in found.items() if name.startswith("golang.org/x/sys@"))
    return {**found, "Go's standard library": neighbour}
