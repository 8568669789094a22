"""Inspects the TLS files of one configuration table for expiry dates and for defects that peers would reject."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from typing import NamedTuple

from cryptography import x509

from raftkv_server.tls.certificates import allows_client_and_server_auth, ca_expiry, has_name, read_certificates
from raftkv_server.tls.files import MEMBER_KEYS, TlsFiles, load_into

__all__ = ["Inspection", "inspect_files"]


class Inspection(NamedTuple):
    """The validity period and defects of a set of TLS files. Times are seconds since 1970."""

    begins: float
    ends: dict[str, float]
    """Expiry times, keyed by the setting that names the certificate or CA file."""
    faults: list[str]
    """Descriptions of the defects, each starting with the name of a setting."""
    authorities: Sequence[x509.Certificate] = ()

    def trusts_peers_of(self, other: Inspection) -> bool:
        """Return whether these CAs include, or have signed, one of the CAs of `other`."""
        return any(
            each in self.authorities or ca_expiry(each, self.authorities) is not None for each in other.authorities
        )


def inspect_files(files: TlsFiles, keys: TlsFiles, hosts: Sequence[str]) -> Inspection:
    """Check TLS files for expiry and defects. Raises ConfigError for files that cannot be loaded.

    `keys` holds the names of the files' settings. The certificate should name one of `hosts`, if there are any.
    """
    # Loading the files into a throwaway context proves that OpenSSL accepts them.
    load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), files, keys)
    try:
        own, *chain = read_certificates(files.certificate)
        authorities = read_certificates(files.authority) if files.authority else []
    except (OSError, ValueError) as error:
        # OpenSSL is more lenient than this parser, so the files still work.
        fault = f"{keys.certificate} or its CA is malformed, so expiry is not checked: {error}"
        return Inspection(begins=0.0, ends={}, faults=[fault])

    # A certificate stops working early if the intermediate CA that signed it expires first.
    own_expiry = own.not_valid_after_utc.timestamp()
    issuer_expiry = ca_expiry(own, chain) or own_expiry
    expiries = {keys.certificate: min(own_expiry, issuer_expiry)}
    inspection = Inspection(own.not_valid_before_utc.timestamp(), expiries, faults=[], authorities=authorities)
    if hosts and not any(has_name(own, host) for host in hosts):
        inspection.faults.append(
            f"{keys.certificate} lacks this node's name, {' or '.join(hosts)}, so whoever connects by that name "
            "refuses it; issue a certificate with the name in subjectAltName"
        )

    is_for_cluster_members = keys == MEMBER_KEYS
    if is_for_cluster_members:
        _inspect_member_certificate(inspection, own, chain)
    elif authorities:
        # Any of these CAs may have signed the clients' certificates, so only the last expiry locks all clients out.
        inspection.ends[keys.authority] = max(each.not_valid_after_utc.timestamp() for each in authorities)
    return inspection


def _inspect_member_certificate(inspection: Inspection, own: x509.Certificate, chain: list[x509.Certificate]) -> None:
    """Add to `inspection` when the CA that signed a member's certificate expires, and why peers would reject it."""
    keys = MEMBER_KEYS
    expiries = [ca_expiry(certificate, inspection.authorities) for certificate in (own, *chain)]
    signer_expiries = [expiry for expiry in expiries if expiry is not None]
    if signer_expiries:
        inspection.ends[keys.authority] = max(signer_expiries)
    elif own not in inspection.authorities:
        inspection.faults.append(
            f"{keys.certificate} is not signed by a CA in {keys.authority}; members will refuse it"
        )
    if not allows_client_and_server_auth(own):
        inspection.faults.append(
            f"{keys.certificate} must allow both serverAuth and clientAuth; members will refuse it"
        )
