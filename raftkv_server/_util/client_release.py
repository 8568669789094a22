"""Refuses a separately installed `raftkv-client` of another release, which hides the server's own copy."""

from __future__ import annotations

from importlib.machinery import PathFinder
from pathlib import Path

from raftkv_core._version import VERSION_FILE
from raftkv_core.errors import ConfigError

__all__ = ["require_matching_client"]


def require_matching_client() -> None:
    """Raise ConfigError unless the installed client and server are of one release. Does not import the client."""
    spec = PathFinder.find_spec("raftkv_client")
    # The server's own copy is a module, not a package. See tools/packaging/client_module.py.
    if spec is None or spec.origin is None or spec.submodule_search_locations is None:
        return

    server_version = Path(VERSION_FILE).read_text().strip()
    client_file = Path(spec.origin).with_name("VERSION")
    if not client_file.exists() or client_file.read_text().strip() != server_version:
        raise ConfigError(
            f"raftkv {server_version} cannot use the installed raftkv-client, which is of another release; install "
            "the same release of both, or run `pip uninstall raftkv-client` and install raftkv again"
        )
