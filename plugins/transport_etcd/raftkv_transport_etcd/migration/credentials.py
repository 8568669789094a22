"""The TLS files and login with which the migration connects to etcd or RaftKV."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509

from raftkv_core.authorities import client_context

__all__ = ["Credentials"]


@dataclass(frozen=True)
class Credentials:
    ca_file: Path | None = None
    cert_file: Path | None = None
    key_file: Path | None = None
    """The private key; None if it is in `cert_file`."""
    login: tuple[str, str] | None = None
    token: str = ""

    def has_common_name(self) -> bool:
        if self.cert_file is None:
            return False
        try:
            subject = x509.load_pem_x509_certificate(self.cert_file.read_bytes()).subject
        except ValueError:  # TLS takes some certificates that this parser refuses
            return False
        return bool(subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME))

    def for_grpc(self) -> list[bytes | None]:
        """Return the contents of the CA, key and certificate files, in gRPC's argument order."""
        files = (self.ca_file, self.key_file or self.cert_file, self.cert_file)
        return [file.read_bytes() if file else None for file in files]

    def for_https(self) -> ssl.SSLContext:
        context = client_context(self.ca_file)
        if self.cert_file:
            context.load_cert_chain(self.cert_file, self.key_file)
        return context
