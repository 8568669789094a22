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
    """Check TLS files for expiry and defects.

    The certificate should name one of `hosts`, if there are any. Raises ConfigError for files that cannot be loaded.
    """
    load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), files, keys)
    try:
        own, *chain = read_certificates(files.certificate)
        authorities = read_certificates(files.authority) if files.authority else []
    except (OSError, ValueError) as error:  # OpenSSL is more lenient
        return Inspection(0.0, {}, [f"{keys.certificate} or its CA is malformed, so expiry is not checked: {error}"])

    end = own.not_valid_after_utc.timestamp()
    ends = {keys.certificate: min(end, ca_expiry(own, chain) or end)}
    faults = []
    if hosts and not any(has_name(own, host) for host in hosts):
        faults.append(
            f"{keys.certificate} lacks this node's name, {' or '.join(hosts)}, so whoever connects by that name "
            "refuses it; issue a certificate with the name in subjectAltName"
        )

    if keys == MEMBER_KEYS:
        expiries = [ca_expiry(each, authorities) for each in (own, *chain)]
        signed = [until for until in expiries if until is not None]
        if signed:
            ends[keys.authority] = max(signed)
        elif own not in authorities:
            faults.append(f"{keys.certificate} is not signed by a CA in {keys.authority}; members will refuse it")
        if not allows_client_and_server_auth(own):
            faults.append(f"{keys.certificate} must allow both serverAuth and clientAuth; members will refuse it")
    elif authorities:  # any of them may have signed the clients' certificates
        ends[keys.authority] = max(each.not_valid_after_utc.timestamp() for each in authorities)

    return Inspection(own.not_valid_before_utc.timestamp(), ends, faults, authorities)
