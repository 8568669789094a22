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
    """Load the certificate and key into `context`; with a CA file, require a peer certificate. Raises ConfigError."""
    import ssl  # noqa: PLC0415  (slow to import, and rarely needed)

    from raftkv_core.authorities import trust_as_named  # noqa: PLC0415

    for key, path in zip(keys, files, strict=True):
        try:
            if path:
                Path(path).open("rb").close()  # this error names the file, unlike ssl's
        except OSError as error:
            raise ConfigError(
                f"{key} cannot be read: {error}; expected a PEM file that this user may read"
            ) from error

    try:
        # without it, OpenSSL prompts for a password
        context.load_cert_chain(files.certificate, files.key, password="")
    except OSError as error:
        if getattr(error, "reason", "") in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise ConfigError(
                f"{keys.certificate} {files.certificate} does not match its key, {keys.key} {files.key}; "
                "install the two files that were issued together"
            ) from error
        raise ConfigError(
            f"{keys.certificate} {files.certificate} or {keys.key} {files.key} is unusable: {error}; "
            "expected unencrypted PEM"
        ) from error

    if files.authority:
        try:
            context.load_verify_locations(files.authority)
        except OSError as error:
            raise ConfigError(
                f"{keys.authority} {files.authority} is unusable: {error}; expected PEM certificates"
            ) from error
        context.verify_mode = ssl.CERT_REQUIRED
        trust_as_named(context)
