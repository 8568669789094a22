"""The credentials that a node sends when it asks a member to let it join: the files in `[node] join_…_file`.

check_join_files(config.node, layout)      # before a start, which may need them
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from raftkv_core._util.text_files import read_tokens
from raftkv_core.config import NodeSettings
from raftkv_core.errors import ConfigError
from raftkv_server.process.datadir import Layout

if TYPE_CHECKING:
    from ssl import SSLContext

__all__ = ["check_join_files", "join_tls", "join_token"]


def check_join_files(node: NodeSettings, layout: Layout) -> None:
    """Raise ConfigError, which names the key, if a join token or certificate file is invalid.

    A node that has already joined is not checked, because it needs no join credentials.
    """
    if node.join_addr and not layout.has_joined():
        join_token(node)
        join_tls(node)


def join_token(node: NodeSettings) -> str:
    """Return the first token in `node.join_token_file`; "" if that is not set."""
    try:
        return read_tokens(Path(node.join_token_file))[0].decode() if node.join_token_file else ""
    except ConfigError as error:
        raise ConfigError(f"node.join_token_file: {error}") from error


def join_tls(node: NodeSettings) -> SSLContext | None:
    """Return the TLS context for the join request, or None without TLS."""
    if not (node.join_ca_file or node.join_cert_file):
        return None
    from raftkv_core.authorities import client_context  # noqa: PLC0415  (slow to import, and rarely needed)

    # For the error message, `key` and `path` name the file that is being loaded.
    key = "join_ca_file"
    path = node.join_ca_file
    try:
        context = client_context(path)
        if node.join_cert_file:
            key = "join_cert_file"
            path = node.join_cert_file
            context.load_cert_chain(path, password="")
    except OSError as error:
        raise ConfigError(f"node.{key} {path}: {error}; expected unencrypted PEM") from error

    return context
