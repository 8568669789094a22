"""Detects a server of another release beside this client. It may import modules that the client no longer has."""

from __future__ import annotations

from importlib import metadata

__all__ = ["describe_other_server"]


def describe_other_server() -> str:
    """Return a refusal if `raftkv` and `raftkv-client` are installed from different releases; otherwise ""."""
    try:
        server, client = metadata.version("raftkv"), metadata.version("raftkv-client")
    except metadata.PackageNotFoundError:
        return ""
    if server == client:
        return ""
    return f"raftkv-client {client} cannot use the installed raftkv {server}; install the same release of both"
