"""Lets a new worker start while the listener's TLS or token files are temporarily invalid, for example half replaced.

The transport's first process holds the last usable certificate, and its workers inherit it with the fork:

    refresh = hold_files(settings, [settings.token_file])    # before the first fork
    refresh()                                                # every few seconds

So a new worker behaves like the one that it replaces: it serves with the last usable certificate, and accepts no
token of an unusable token file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from ssl import SSLContext

from raftkv_server.auth.token_files import TokenFile
from raftkv_server.frontend.listener_settings import ListenerSettings
from raftkv_server.tls import Reloading
from raftkv_server.tls.files import TlsFiles

__all__ = ["follow_certificate", "hold_files"]

_held: dict[TlsFiles, Reloading[SSLContext | None]] = {}


def follow_certificate(settings: ListenerSettings) -> Reloading[SSLContext | None]:
    """Return the listener's TLS context, which reloads when its files change.

    Raises ConfigError if the files are invalid and no earlier context is cached.
    """
    return _held.get(settings.tls_files) or Reloading(settings.tls_files, settings.tls)


def hold_files(settings: ListenerSettings, token_files: Iterable[str]) -> Callable[[], object]:
    """Validate the TLS and token files before forking; return a function that reloads the certificate.

    Raises ConfigError.
    """
    settings.check_files()
    TokenFile.checked.update(Path(file) for file in token_files if file)
    _held[settings.tls_files] = followed = follow_certificate(settings)
    return followed.current
