"""`raftkv version`."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from raftkv_core import __version__
from raftkv_core.hookspecs import API_VERSION
from raftkv_server.process.build_info import installed_commit
from raftkv_server.process.python_build import this_python

__all__ = ["version"]


def version(*, as_json: Annotated[bool, typer.Option("--json", help="JSON, for programs.")] = False) -> None:
    """Show the versions of raftkv, its plugin API and Python; after an installation from a git URL, also the
    commit."""
    commit = installed_commit()
    python = this_python()
    if as_json:
        summary = {
            "version": __version__,
            "plugin_api": API_VERSION,
            "commit": commit or None,
            "python": python._asdict(),
        }
        typer.echo(json.dumps(summary))
        return

    source = f", commit {commit}" if commit else ""
    typer.echo(f"raftkv {__version__} (plugin API v{API_VERSION}, {python}{source})")
