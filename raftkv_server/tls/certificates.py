"""Reads certificate details that `ssl` does not expose: expiry, subject alternative names and key usage."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID

__all__ = ["allows_client_and_server_auth", "ca_expiry", "has_name", "is_for_members", "read_certificates"]

_MALFORMED: Final = (x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)
"""The exceptions besides ValueError that the parser raises for a malformed certificate."""


def read_certificates(file: str) -> list[x509.Certificate]:
    """Return the certificates of a PEM file, at least one. Raises OSError or ValueError."""
    try:
        found = x509.load_pem_x509_certificates(Path(file).read_bytes())
        # Extensions are parsed on first use, so this reveals malformed ones now.
        _ = found[0].extensions
    except _MALFORMED as error:
        raise ValueError(str(error)) from error
    return found


def ca_expiry(certificate: x509.Certificate, authorities: Sequence[x509.Certificate]) -> float | None:
    """Return when the CA chain of `certificate` expires (Unix time); None if none of the CAs signed it.

    With several chains, as during a CA rotation, the longest-lived one counts.
    """
    ends = []
    for issuer in authorities:
        if _has_signed(issuer, certificate):
            end = issuer.not_valid_after_utc.timestamp()
            others = [each for each in authorities if each.subject != issuer.subject]
            ends.append(min(end, ca_expiry(issuer, others) or end))
    return max(ends, default=None)


def _has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def has_name(certificate: x509.Certificate, host: str) -> bool:
    """Return whether the certificate's subject alternative names match `host`. The common name does not count."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return False
    try:
        return ipaddress.ip_address(host) in names.get_values_for_type(x509.IPAddress)
    except ValueError:
        host = host.lower().removesuffix(".")
        accepted = (host, f"*.{host.partition('.')[2]}")
        return any(name.lower() in accepted for name in names.get_values_for_type(x509.DNSName))


def allows_client_and_server_auth(certificate: x509.Certificate) -> bool:
    """Return whether the certificate allows both server and client authentication."""
    try:
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return True
    return {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH} <= set(uses)


def is_for_members(der: bytes) -> bool:
    """Return whether a peer's certificate allows both server and client authentication; False if malformed."""
    try:
        return allows_client_and_server_auth(x509.load_der_x509_certificate(der))
    except (ValueError, *_MALFORMED):
        return False
