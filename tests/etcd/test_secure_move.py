"""`raftkv etcd move` with TLS, client certificates and users at both stores, which have different authorities."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.etcd.third_party import ETCDCTL
from tests.etcd.way_back import MIRROR
from tests.support.certificates import Authority
from tests.support.cluster import ClusterNode
from tests.support.options import both_transports
from tests.support.real_etcd import real_etcd
from tools.go.programs import build

pytestmark = [pytest.mark.install, pytest.mark.needs("etcd", "go"), pytest.mark.timeout(900)]

MOVE = 'raftkv etcd move --from "$ETCD" --to "$ETCDCTL_ENDPOINTS" --linger=0'
AT_ETCD = "ETCDCTL_ENDPOINTS=$ETCD etcdctl"
AT_RAFTKV = "ETCDCTL_CACERT=$RAFTKV_CA_FILE etcdctl"

Shell = Callable[[str], str]


def start_etcd(folder: Path, stack: ExitStack, etcd_options: str) -> str:
    Authority("old").issue(folder, ["127.0.0.1", "proxy.example.org"])
    flags, program = ["--bcrypt-cost=4", *etcd_options.split()], os.environ.get("ETCD", "etcd")
    return stack.enter_context(real_etcd(folder, *flags, program=program, certificates=folder))


def start_raftkv(folder: Path, stack: ExitStack, clients_authority: Path) -> str:
    Authority("new").issue(folder)
    (folder / "token").write_text("the-token-of-the-admin")
    options = {
        **both_transports(access="names", token_file=folder / "token"),
        "transport.etcd.tls_client_ca_file": clients_authority,
        "transport.etcd.tls_cert_file": folder / "certificate.pem",
        "transport.etcd.tls_key_file": folder / "key.pem",
    }
    node = ClusterNode(folder / "node", etcd=True, options=options)
    stack.callback(node.clean_up)
    node.start()
    return f"https://{node.etcd_address}"


@pytest.fixture
def etcd_options() -> str:
    return "--client-cert-auth"


@pytest.fixture
def shell(tmp_path: Path, etcd_options: str) -> Iterator[Shell]:
    """Runs a script with the variables of the manual's step 3, and returns all its output."""

    def run(script: str) -> str:
        command = ["sh", "-c", f"exec 2>&1; {script}"]
        return subprocess.run(command, cwd=tmp_path, env=environ, text=True, capture_output=True, check=False).stdout

    (tmp_path / "etcdctl").symlink_to(build(ETCDCTL))
    with ExitStack() as stack:
        environ = {
            "PATH": f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "ETCD": start_etcd(tmp_path / "old", stack, etcd_options),
            "ETCDCTL_ENDPOINTS": start_raftkv(tmp_path / "new", stack, tmp_path / "old/authority.pem"),
            **{f"ETCDCTL_{name}_TIMEOUT": "60s" for name in ("DIAL", "COMMAND")},
            "ETCDCTL_CACERT": "old/authority.pem",
            "ETCDCTL_CERT": "old/certificate.pem",
            "ETCDCTL_KEY": "old/key.pem",
            "RAFTKV_CA_FILE": "new/authority.pem",
            "RAFTKV_CERT_FILE": "client.pem",
            "RAFTKV_TOKEN_FILE": "new/token",
        }
        run("cat old/certificate.pem old/key.pem >client.pem")
        assert "Enabled" in run(f"{AT_ETCD} put a 1; {AT_ETCD} user add root:secret; {AT_ETCD} auth enable")
        wait_for(lambda: "started" in run(f"{AT_RAFTKV} member list"), "RaftKV's etcd API port")
        environ |= {"ETCDCTL_USER": "root", "ETCDCTL_PASSWORD": "secret"}
        yield run


def test_missing_client_certificate_error_suggests_a_fix(shell: Shell) -> None:
    """Either store's refusal gives one line, without gRPC's own log."""
    foreign = "cat new/certificate.pem new/key.pem >client.pem"
    for change, expected in {
        "unset RAFTKV_CERT_FILE": "asks for a client certificate; set RAFTKV_CERT_FILE",
        "unset ETCDCTL_CERT ETCDCTL_KEY": "asks for a client certificate; pass --cert",
        foreign: "refuses the client certificate; set RAFTKV_CERT_FILE",
    }.items():
        (line,) = shell(f"{change}; {MOVE} --check").splitlines()
        assert expected in line


@pytest.mark.parametrize(
    "login", ["DEST_USER=root DEST_PASSWORD=secret", "export ETCDCTL_USER=admin:$(cat new/token) ETCDCTL_PASSWORD="]
)
def test_documented_rollback_command_works(shell: Shell, login: str) -> None:
    """The manual's command copies a later write into etcd, with etcd's password or with only a certificate.

    In the second case, etcd would refuse RaftKV's admin token, which `admin.env` has put into ETCDCTL_USER.
    """
    moved = int(shell(f"{MOVE} --accept --cut=true").split()[-1])
    assert "OK" in shell(f"{AT_RAFTKV} put later copied")
    assert "granted" in shell(f"{AT_ETCD} user add node --no-password; {AT_ETCD} user grant-role node root")
    mirror = int(shell(f"MOVED={moved}; {login}; {MIRROR} >mirror.log 2>&1 & echo $!"))
    try:
        wait_for(lambda: "copied" in shell(f"{AT_ETCD} get later"), "the mirror")
    finally:
        shell(f"kill -9 {mirror}")


def test_check_reports_tls_differences_that_would_lock_out_clients(shell: Shell) -> None:
    """The proxy's name, the authority and --certificates stop the move, and a remedy removes its line."""
    said = shell(f"{MOVE} --cut=true")
    for part in ("lacks proxy.example.org,", "both CAs", "pass --certificates", "nothing was changed"):
        assert part in said
    said = shell(f"cat */authority.pem >both.pem; {MOVE} --check --certificates --cacert=both.pem")
    assert (said.count("differs: "), said.count("warning: ")) == (1, 0), said


@pytest.mark.parametrize("etcd_options", ["--client-cert-auth=false"])
def test_migration_check_advises_against_certificate_auth_if_etcd_does_not_use_it(shell: Shell) -> None:
    """This etcd asks for a certificate and ignores its name, so --certificates would admit users without a login."""
    assert "--certificates" not in shell(f"{MOVE} --check")
    assert "leave out --certificates" in shell(f"{MOVE} --check --certificates")
