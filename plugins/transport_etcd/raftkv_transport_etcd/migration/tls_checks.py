"""Finds the differences in TLS that would lock etcd's clients out of RaftKV, or let others in."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import SplitResult, urlsplit

from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.etcd_client import CallFailed, Server
from raftkv_transport_etcd.migration.http_tls_probes import read_certified_names, refuses_certificate

__all__ = ["Port", "check_subjects", "compare_ports", "own_hosts", "read_port", "takes_subjects"]


class Port(NamedTuple):
    """The TLS configuration of one member's client port, as an etcd client sees it."""

    has_tls: bool = True
    names: frozenset[str] = frozenset()
    is_trusted: bool = True
    needs_certificate: bool = False
    takes_certificate: bool = True


def read_port(url: SplitResult, own: Credentials, client: Credentials) -> Port:
    """Probe the TLS setup of the port at `url`, and whether it would work for etcd's existing clients.

    `own` are credentials that work at this port, and `client` those of an etcd client. Raises OSError.
    """
    if url.scheme != "https":
        return Port(has_tls=False)
    port = Port(names=frozenset(read_certified_names(url, own)))
    try:
        read_certified_names(url, replace(own, ca_file=client.ca_file))
    except ssl.SSLCertVerificationError:
        port = port._replace(is_trusted=False)

    if not refuses_certificate(url, Credentials(own.ca_file)):
        return port
    is_refused = refuses_certificate(url, replace(client, ca_file=own.ca_file))
    return port._replace(needs_certificate=True, takes_certificate=not is_refused)


def own_hosts(members: Sequence[pb.Member], given: Sequence[SplitResult]) -> set[str]:
    """Return the host names of etcd's members, ignoring advertised client URLs, which may be a proxy's."""
    peers = [urlsplit(url) for each in members for url in each.peerURLs]
    return {url.hostname or "" for url in (*given, *peers)} | {each.name.lower() for each in members}


def compare_ports(etcd: Port, raftkv: Port, etcd_hosts: set[str]) -> Iterator[str]:
    """Yield a message, with a fix, for each TLS difference between etcd's port and RaftKV's.

    `etcd_hosts` are the names of etcd's own members, which RaftKV's certificate need not have.
    """
    if etcd.has_tls and not raftkv.has_tls:
        yield "etcd has TLS, and RaftKV has none; set tls_cert_file and tls_key_file in [transport.etcd]"
    elif raftkv.has_tls and not etcd.has_tls:
        yield "RaftKV has TLS, and etcd has none; the proxy or the clients must use TLS after the cutover"
    else:
        yield from _compare_server_certificates(etcd, raftkv, etcd_hosts)
    yield from _compare_client_certificates(etcd, raftkv)


def _compare_server_certificates(etcd: Port, raftkv: Port, etcd_hosts: set[str]) -> Iterator[str]:
    missing = sorted(name for name in etcd.names - etcd_hosts if not _is_covered(name, raftkv.names))
    if missing:
        yield (
            f"RaftKV's certificate lacks {', '.join(missing)}, which etcd's has. Add those that clients use with "
            "`raftkv init FOLDER --renew --extra-hosts HOST,…` or the chart's tls.extraHosts, and deploy"
        )
    if not raftkv.is_trusted:
        yield (
            "clients that trust only etcd's CA will refuse RaftKV's certificate; give both CAs to "
            "them and to --cacert, or sign with etcd's (`raftkv init --ca`)"
        )


def _compare_client_certificates(etcd: Port, raftkv: Port) -> Iterator[str]:
    remedy = "set tls_client_ca_file in [transport.etcd] to etcd's --trusted-ca-file"
    if etcd.needs_certificate and not raftkv.needs_certificate:
        yield f"etcd asks for a client certificate, and RaftKV ignores it; {remedy}"
    elif raftkv.needs_certificate and not etcd.needs_certificate:
        yield "RaftKV asks for a client certificate, and etcd does not; remove tls_client_ca_file in [transport.etcd]"
    elif not raftkv.takes_certificate:
        yield f"RaftKV refuses the client certificate that etcd accepts; {remedy}"


def takes_subjects(etcd: Server) -> bool | None:
    """Return whether etcd authenticates users by the common name of their client certificate.

    This tries a read with only our certificate, so call it only if etcd requires both a login and a certificate.
    Returns None if that certificate has no common name. Raises CallFailed.
    """
    if not etcd.credentials.has_common_name():
        return None
    urls = ",".join(url.geturl() for url in etcd.urls)
    with closing(Server("etcd", urls, replace(etcd.credentials, login=None))) as without_login:
        try:
            without_login.header()
        except CallFailed as error:
            if "user name is empty" in str(error):
                return False
            # A denied permission shows that etcd has found a user name, just like a successful read.
            if "permission denied" not in str(error):
                raise

    return True


def check_subjects(*, are_users: bool | None, with_subjects: bool) -> Iterator[str]:
    """Yield a warning if --certificates may not match how etcd authenticates.

    `are_users` is whether etcd treats certificate common names as users; None if unknown.
    """
    if are_users is None:
        yield (
            "--cert has no common name, so the check cannot tell whether etcd authenticates users by certificate; "
            "use --certificates if, and only if, etcd has --client-cert-auth"
        )
    elif are_users and not with_subjects:
        yield "clients that etcd authenticates only by certificate will be locked out; pass --certificates"
    elif with_subjects and not are_users:
        yield "etcd does not authenticate users by certificate, but RaftKV would; leave out --certificates"


def _is_covered(name: str, names: frozenset[str]) -> bool:
    return name in names or f"*.{name.partition('.')[2]}" in names
