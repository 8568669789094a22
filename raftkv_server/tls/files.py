"""Loads a certificate, its key and CAs, with errors that name the setting at fault."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftkv_core.errors import ConfigError

if TYPE_CHECKING:
    from ssl import SSLContext

__all__ = ["LISTENER_KEYS", "MEMBER_KEYS", "TlsFiles", "load_into"]


class TlsFiles(NamedTuple):
    """Paths of the certificate, key and CA files, or the names of their settings. `authority` may be empty."""

    certificate: str
    key: str
    authority: str


LISTENER_KEYS = TlsFiles("tls_cert_file", "tls_key_file", "tls_client_ca_file")
MEMBER_KEYS = TlsFiles("tls_certificate_file", "tls_key_file", "tls_authority_file")


def load_into(context: SSLContext, files: TlsFiles, keys: TlsFiles) -> None:
    """Load the certificate and key into `context`; with a CA file, require a peer certificate. Raises ConfigError.

    `keys` holds the names of the settings that name the `files`, for error messages.
    """
    _require_readable(files, keys)
    _load_certificate(context, files, keys)
    if files.authority:
        _require_peer_certificate(context, files.authority, keys.authority)


def _require_readable(files: TlsFiles, settings: TlsFiles) -> None:
    """Open each file once, because the errors of `ssl` do not say which file is at fault."""
    for setting, path in zip(settings, files, strict=True):
        try:
            if path:
                Path(path).open("rb").close()
        except OSError as error:
            raise ConfigError(
                f"{setting} cannot be read: {error}; expected a PEM file that this user may read"
            ) from error


def _load_certificate(context: SSLContext, files: TlsFiles, settings: TlsFiles) -> None:
    try:
        # Without a password, OpenSSL would prompt for one if the key is encrypted.
        context.load_cert_chain(files.certificate, files.key, password="")
    except OSError as error:
        if getattr(error, "reason", "") in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise ConfigError(
                f"{settings.certificate} {files.certificate} does not match its key, {settings.key} {files.key}; "
                "install the two files that were issued together"
            ) from error
        raise ConfigError(
            f"{settings.certificate} {files.certificate} or {settings.key} {files.key} is unusable: {error}; "
            "expected unencrypted PEM"
        ) from error


def _require_peer_certificate(context: SSLContext, ca_file: str, setting: str) -> None:
    import ssl  # noqa: PLC0415  (slow to import, and rarely needed)

    from raftkv_core.authorities import trust_as_named  # noqa: PLC0415

    try:
        context.load_verify_locations(ca_file)
    except OSError as error:
        raise ConfigError(f"{setting} {ca_file} is unusable: {error}; expected PEM certificates") from error
    context.verify_mode = ssl.CERT_REQUIRED
    trust_as_named(context)
