"""Certificates for tests, including bad ones: expired, for another name, for servers or clients only."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

__all__ = ["Authority"]

SIGNING = x509.KeyUsage(True, False, False, False, False, True, True, False, False)


class Authority:
    """A CA that ends in `days`. It and its certificates are a year old."""

    def __init__(self, name: str = "ca", days: float = 365, parent: Authority | None = None) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name.from_rfc4514_string(f"CN={name}")
        critical = [x509.BasicConstraints(ca=True, path_length=None), SIGNING]
        self.pem = (parent or self)._sign(self._name, self._key, days, critical, [])

    def issue(
        self,
        folder: Path,
        hosts: Sequence[str] = ("127.0.0.1",),
        days: float = 90,
        *,
        server_only: bool = False,
        client_only: bool = False,
    ) -> dict[str, str]:
        """Write a certificate, its key and this authority into `folder`; return them as a member's settings."""
        key = ec.generate_private_key(ec.SECP256R1())
        extensions: list[x509.ExtensionType] = [x509.SubjectAlternativeName(map(_general_name, hosts))]
        if server_only:
            extensions.append(x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH]))
        if client_only:
            extensions.append(x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CLIENT_AUTH]))
        contents = {
            "certificate": self._sign(x509.Name.from_rfc4514_string("CN=node"), key, days, [], extensions),
            "key": key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
            "authority": self.pem,
        }
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in contents.items():
            (folder / f"{name}.pem").write_bytes(content)
        return {f"tls_{name}_file": str(folder / f"{name}.pem") for name in contents}

    def _sign(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        days: float,
        critical: Sequence[x509.ExtensionType],
        others: Sequence[x509.ExtensionType],
    ) -> bytes:
        now = datetime.now(timezone.utc)
        builder = x509.CertificateBuilder(
            self._name, subject, key.public_key(), x509.random_serial_number()
        ).not_valid_before(now - timedelta(days=365))
        identifiers = (
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
        )
        for extension in (*critical, *others, *identifiers):
            builder = builder.add_extension(extension, critical=extension in critical)
        signed = builder.not_valid_after(now + timedelta(days=days)).sign(self._key, hashes.SHA256())
        return signed.public_bytes(Encoding.PEM)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
