"""The check of a move compares the TLS of both stores."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.tls_checks import Port, check_subjects, compare_ports, read_port

from tests.support.certificates import Authority

PLAIN, MUTUAL = Port(has_tls=False), Port(needs_certificate=True)


@pytest.mark.parametrize(
    ("etcd", "raftkv", "expected"),
    [
        (PLAIN, PLAIN, []),
        (MUTUAL, MUTUAL, []),
        (Port(names={"etcd1", "proxy.org"}), Port(names={"*.org"}), []),
        (Port(names={"etcd1", "a.proxy.org"}), Port(names={"*.org"}), ["lacks a.proxy.org, which"]),
        (Port(), Port(is_trusted=False), ["both CAs"]),
        (MUTUAL, PLAIN, ["set tls_cert_file", "set tls_client_ca_file"]),
        (PLAIN, MUTUAL, ["must use TLS", "remove tls_client_ca_file"]),
        (MUTUAL, MUTUAL._replace(takes_certificate=False), ["refuses the client certificate"]),
    ],
)
def test_migration_check_reports_tls_differences_between_etcd_and_raftkv(etcd, raftkv, expected):
    """The hosts of etcd's own members are no difference."""
    for line, part in zip(compare_ports(etcd, raftkv, {"etcd1"}), expected, strict=True):
        assert part in line


@pytest.mark.parametrize(
    ("are_users", "with_subjects", "expected"),
    [
        (True, True, []),
        (False, False, []),
        (True, False, ["pass --certificates"]),
        (False, True, ["leave out --certificates"]),
        (None, True, ["cannot tell"]),
        (None, False, ["cannot tell"]),
    ],
)
def test_migration_check_reports_if_the_certificates_option_does_not_match_etcd(are_users, with_subjects, expected):
    """The check is clean only if --certificates is known to fit etcd."""
    for line, part in zip(check_subjects(are_users=are_users, with_subjects=with_subjects), expected, strict=True):
        assert part in line


@pytest.mark.parametrize("is_mutual", [True, False])
def test_tls_port_probe_reports_host_names_trust_and_client_certificate_requirement(serve, tmp_path, is_mutual):
    """The check learns a port's names, and whether a client of another authority would get in."""

    def issue(name):
        certificate, key, authority = map(Path, Authority(name).issue(tmp_path / name, [*names]).values())
        return Credentials(authority, certificate, key)

    names = {"127.0.0.1", "::1", "proxy.org"}
    own, foreign = issue("own"), issue("foreign")
    clients = str(own.ca_file) if is_mutual else ""
    server = serve(tls_cert_file=str(own.cert_file), tls_key_file=str(own.key_file), tls_client_ca_file=clients)
    url, port = urlsplit(f"https://127.0.0.1:{server.address.port}"), Port(names=names, needs_certificate=is_mutual)
    assert read_port(url, own, own) == port
    assert read_port(url, own, foreign) == port._replace(is_trusted=False, takes_certificate=not is_mutual)
