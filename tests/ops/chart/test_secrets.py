"""The chart's Secrets are made once, and its certificate is renewed in time."""

from __future__ import annotations

from base64 import b64decode, b64encode
from copy import deepcopy
from datetime import timedelta

import pytest
from cryptography import x509

from raftkv_core.errors import RaftkvError
from raftkv_ops.chart.secrets import Secrets
from raftkv_ops.init import certificates
from tests.ops.chart.namespace import MemoryNamespace


def run_job(namespace, *hosts):
    """Return the files that have changed."""
    before, secrets = deepcopy(namespace.objects), Secrets(namespace, "c")
    secrets.make_credentials()
    secrets.make_certificate(hosts)
    return {
        f"{name.removeprefix('secret/c-')}/{file}"
        for name, found in namespace.objects.items()
        for file, text in found.get("data", {}).items()
        if before.get(name, {}).get("data", {}).get(file) != text
    }


def made_days_ago(days):
    namespace, then = MemoryNamespace(), certificates._now() - timedelta(days=days)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_now", lambda: then)
        patch.setattr(certificates, "_try_handshake", lambda *_: None)
        run_job(namespace)
    return namespace


@pytest.mark.parametrize(
    ("days", "changed"),
    [(0, set()), (230, set()), (250, {"tls/node.pem"}), (3400, {"tls/node.pem", "tls/ca.pem", "authority/ca.pem"})],
)
def test_only_expiring_certificates_are_renewed(days, changed):
    """Keys and tokens stay, and the next run changes nothing."""
    namespace = made_days_ago(days)
    assert run_job(namespace) == changed
    assert not run_job(namespace)


def test_new_hostname_is_added_to_the_certificate():
    """The certificate keeps the hostnames of the pods."""
    namespace = made_days_ago(0)
    assert run_job(namespace, "kv.example.org") == {"tls/node.pem"}
    certificate = x509.load_pem_x509_certificate(b64decode(namespace.objects["secret/c-tls"]["data"]["node.pem"]))
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {"kv.example.org", "*.c-members.infra.svc"} <= {*names.get_values_for_type(x509.DNSName)}


@pytest.mark.parametrize("lost", [["credentials"], ["tls", "authority"]])
def test_missing_secret_is_not_regenerated_while_nodes_run(lost):
    """The Secret is regenerated once the nodes have stopped."""
    namespace = made_days_ago(0)
    namespace.objects["statefulset/c"] = {"status": {"readyReplicas": 3}}
    for suffix in lost:
        del namespace.objects[f"secret/c-{suffix}"]
    with pytest.raises(RaftkvError, match="missing while the cluster runs"):
        run_job(namespace)
    namespace.objects["statefulset/c"] = {"status": {}}
    assert {each.partition("/")[0] for each in run_job(namespace)} == {*lost}


@pytest.mark.parametrize("is_missing", [True, False])
def test_certificate_is_renewed_only_by_its_issuing_ca(is_missing):
    """Without the issuing CA, or with another CA, the certificate is kept."""
    namespace = made_days_ago(250)
    before = namespace.get("secret/c-tls")
    namespace.objects["secret/c-authority"] = {} if is_missing else made_days_ago(0).get("secret/c-authority")
    with pytest.raises(RaftkvError, match="c-authority"):
        run_job(namespace)
    assert namespace.get("secret/c-tls") == before


def test_certificate_is_reissued_by_a_new_ca_once_nodes_trust_it():
    """The certificate is not due, but the old root can only go after it."""
    namespace, new = made_days_ago(0), made_days_ago(0).get("secret/c-authority")
    tls = namespace.objects["secret/c-tls"]["data"]
    tls["ca.pem"] = b64encode(b64decode(tls["ca.pem"]) + b64decode(new["data"]["ca.pem"])).decode()
    namespace.objects["secret/c-authority"] = new
    assert run_job(namespace) == {"tls/node.pem"}
    assert not run_job(namespace)
