"""A client's TLS files. They are read again when they change, so a renewal needs no restart."""

from __future__ import annotations

from contextlib import suppress
from stat import S_ISREG
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import ssl
    from pathlib import Path

__all__ = ["CERTIFICATE_FILE", "TlsFiles"]

CERTIFICATE_FILE: Final = "RAFTKV_CERT_FILE"
"""The variable with the path of a PEM file: a client certificate and its key, for nodes that require one."""


class TlsFiles:
    """The client's CA file and optional certificate file, reloaded when they change. Thread-safe."""

    def __init__(self, ca_file: str | None, certificate_file: str | None) -> None:
        """Load the files; without `ca_file`, trust the system's CAs. Raises OSError if a file is unusable."""
        from pathlib import Path  # noqa: PLC0415 - slow to import, and only needed with TLS

        # A daemon changes its working directory.
        self._files = [Path(file).absolute() if file else None for file in (ca_file, certificate_file)]
        self._stamps = self._read_stamps()
        self._context = _load(ca_file, certificate_file)

    def context(self) -> ssl.SSLContext:
        """Return the SSL context for a new connection.

        If changed files fail to load, the previous context is kept.
        """
        stamps = self._read_stamps()
        if stamps != self._stamps:
            try:
                self._context = _load(*self._files)
            except OSError as error:
                import logging  # noqa: PLC0415 - it would slow down every start

                logging.getLogger("raftkv_client").warning("the previous TLS files stay in use: %s", error)
            self._stamps = stamps
        return self._context

    def _read_stamps(self) -> list[tuple[int, int, int]]:
        """Return the inode, size and change time of each existing file, which reveal when it is replaced."""
        stamps = []
        for file in filter(None, self._files):
            with suppress(OSError):
                found = file.stat()
                # A pipe can be read only once, so the files must never count as changed.
                if not S_ISREG(found.st_mode):
                    return []
                stamps.append((found.st_ino, found.st_size, found.st_ctime_ns))
        return stamps


def _load(ca_file: str | Path | None, certificate_file: str | Path | None) -> ssl.SSLContext:
    """Create a client's SSL context from the CA file and its own certificate. Raises OSError."""
    import ssl  # noqa: PLC0415 - takes a third as long as all other imports

    try:
        context = ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        raise OSError(f"{ca_file}: {error}; expected PEM certificates") from error

    if ca_file:
        # These defaults differ between Python versions. Always use lenient X.509 checks, and accept an intermediate
        # CA as a trust anchor, as the server does in `raftkv_core.authorities`.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN

    if certificate_file:
        try:
            # With an empty password, an encrypted key fails instead of prompting on the terminal.
            context.load_cert_chain(certificate_file, password="")
        except OSError as error:
            raise OSError(
                f"{CERTIFICATE_FILE} {certificate_file}: {error}; expected a certificate and its key, unencrypted, "
                "as PEM"
            ) from error

    return context
