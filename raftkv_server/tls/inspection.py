"""Inspects the TLS files of one table of the configuration: when they end, and what peers will refuse in them."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from typing import NamedTuple

from cryptography import x509

from raftkv_server.tls.certificates import authority_end, has_name, is_for_both_ends, read_certificates
from raftkv_server.tls.files import MEMBER_KEYS, TlsFiles, load_into

__all__ = ["Inspection", "inspect_files"]


class Inspection(NamedTuple):
    """Times are seconds since 1970."""

    begins: float
    ends: dict[str, float]
    """By the key that names the certificate or the authority."""
    faults: list[str]
    """Sentences that begin with a key."""
    authorities: Sequence[x509.Certificate] = ()

    def trusts_peers_of(self, other: Inspection) -> bool:
        """Whether one of the other's authorities is among these, or was signed by one of them."""
        return any(
            each in self.authorities or authority_end(each, self.authorities) is not None
            for each in other.authorities
        )


def inspect_files(files: TlsFiles, keys: TlsFiles, hosts: Sequence[str]) -> Inspection:
    """The certificate should name one of `hosts`, if there are any. Raises ConfigError for files that no listener
    could use."""
    load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), files, keys)
    try:
        own, *chain = read_certificates(files.certificate)
        authorities = read_certificates(files.authority) if files.authority else []
    except (OSError, ValueError) as error:  # OpenSSL is more lenient
        return Inspection(0.0, {}, [f"{keys.certificate} or its CA is malformed, so its end is not watched: {error}"])
    end = own.not_valid_after_utc.timestamp()
    ends = {keys.certificate: min(end, authority_end(own, chain) or end)}
    faults = []
    if hosts and not any(has_name(own, host) for host in hosts):
        faults.append(
            f"{keys.certificate} lacks this node's name, {' or '.join(hosts)}, so whoever connects by that name "
            "refuses it; issue a certificate with the name in subjectAltName"
        )
    if keys == MEMBER_KEYS:
        signed = [until for each in (own, *chain) if (until := authority_end(each, authorities)) is not None]
        if signed:
            ends[keys.authority] = max(signed)
        elif own not in authorities:
            faults.append(f"{keys.certificate} is not signed by a CA in {keys.authority}; members will refuse it")
        if not is_for_both_ends(own):
            faults.append(f"{keys.certificate} must allow both serverAuth and clientAuth; members will refuse it")
    elif authorities:  # any of them may have signed the clients' certificates
        ends[keys.authority] = max(each.not_valid_after_utc.timestamp() for each in authorities)
    return Inspection(own.not_valid_before_utc.timestamp(), ends, faults, authorities)
