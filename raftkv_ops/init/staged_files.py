"""Changes to a cluster's folder, kept in memory until all of them are known to be good."""

from __future__ import annotations

from collections.abc import Mapping

import typer

from raftkv_client.cli.printing import printable
from raftkv_ops.init.cluster_directory import Cluster
from raftkv_ops.init.toml_editing import Options, parse

__all__ = ["Draft"]


class Draft:
    """A cluster folder with pending, unsaved changes. File names are relative to the folder."""

    def __init__(self, cluster: Cluster, changes: Mapping[str, bytes] | None = None) -> None:
        self.cluster = cluster
        self.changes: dict[str, bytes | None] = {**(changes or {})}
        """New contents by path; None deletes the file."""
        self.nodes: dict[str, Options] = {}
        """The options of each node, once the shared ones are merged into them."""
        self.notes: list[str] = []
        """Notices for the operator, for example about preserved edits."""

    def get(self, name: str) -> bytes | None:
        return self.changes[name] if name in self.changes else self._stored(name)

    def options(self, name: str) -> Options:
        return parse(self.get(name) or b"", self.cluster.folder / name)

    def plugins(self, at: str = "") -> list[str]:
        """Return the paths of the wheels and single-file plugins in the cluster folder's `plugins/`.

        With `at`, search that node's folder instead, and return paths relative to it.
        """
        names = {f"{at}plugins/{path.name}" for path in (self.cluster.folder / at).glob("plugins/[!.]*")}
        names |= {name for name in self.changes if name.startswith(f"{at}plugins/")}
        found = (name for name in names if name.endswith((".py", ".whl")) and self.get(name) is not None)
        return sorted(name.removeprefix(at) for name in found)

    def print_notes(self) -> None:
        for note in dict.fromkeys(self.notes):
            typer.echo(printable(f"note: {note}"), err=True)
        self.notes.clear()

    def save(self) -> None:
        for name, content in self.changes.items():
            if content is None:
                (self.cluster.folder / name).unlink(missing_ok=True)
            elif content != self._stored(name):
                self.cluster.write({name: content})
        self.changes.clear()
        self.print_notes()

    def _stored(self, name: str) -> bytes | None:
        path = self.cluster.folder / name
        return path.read_bytes() if path.is_file() else None
