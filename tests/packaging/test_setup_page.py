"""docs/setup.md, followed on empty machines in network namespaces: from `make dist` to a cluster for two teams.

The wheel, pip, `install.sh`, the user and the nodes are real; tests/support/hosts.py plays the rest.
"""

from __future__ import annotations

import os
import shlex
import shutil
import ssl
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts import admin_and_hosts, admin_environ, on_host
from tests.support.machines import Machine
from tools.docs.check import ROOT
from tools.docs.examples import Reader, blocks, commands
from tools.go.programs import BUILT, find_go
from tools.packaging.wheels import programs
from tools.sidecar import MODULE

PAGE = ROOT / "docs/setup.md"
HOSTS = [f"kv{number}.example.org" for number in (1, 2, 3, 4)]
pytestmark = [
    pytest.mark.install,
    pytest.mark.timeout(1800),
    pytest.mark.needs("root", "packet_filters", "overlays", "etcdctl"),
]


def make_clone(folder: Path) -> None:
    """Copy what `make dist` needs. The reader's .venv is this test's environment."""
    programs()
    for name in ("Makefile", "pyproject.toml", "requirements.txt", "setup.py", "MANIFEST.in", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    for name in ("raftkv_client", "raftkv_core", "raftkv_ops", "raftkv_server", "raftkv_testing", "plugins", "tools"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("*.egg-info", "tests"))
    (folder / ".venv").mkdir()
    for name in ("pyvenv.cfg", "lib"):
        (folder / ".venv" / name).symlink_to(Path(sys.prefix, name))
    (folder / ".venv/.installed").touch()


@pytest.fixture(scope="module")
def followed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Machine]]:
    """The machines after the page's last example; `admin` is the reader's."""
    folder = tmp_path_factory.mktemp("machines")
    with admin_and_hosts(folder, HOSTS) as machines:
        admin, reaching = machines["admin"], admin_environ(folder)
        make_clone(admin.home)
        environ = {
            **reaching,
            "PATH": f"{folder / 'bin'}:{find_go(MODULE).path.parent}:{os.environ['PATH']}",  # the Go that built it
            "XDG_CACHE_HOME": str(BUILT.parent),  # has the Go program
            **{"GOPROXY": "off", "PIP_NO_INDEX": "1"},
            **{f"ETCDCTL_{name}_TIMEOUT": "60s" for name in ("DIAL", "COMMAND")},
        }
        with Reader(admin.home, enter=admin.enter, environ=environ) as reader:
            reader.follow(PAGE)
        yield machines


def test_ten_commands_are_enough() -> None:
    """The first section ends with a cluster that keeps two teams apart."""
    lines = PAGE.read_text("utf-8").splitlines()
    first = [block for block in blocks(PAGE) if block.line < lines.index("## Hand it to the teams")]
    assert [block.mark for block in first] == [""] * len(first)
    assert sum(len(commands(block.body)[1]) for block in first) <= 10


def test_the_files_belong_to_the_service(followed: dict[str, Machine]) -> None:
    """Nobody else reads them, the program came in the wheel, and commands on the host find the node's data."""
    host = followed[HOSTS[1]]
    modes = set(host.run("stat -c '%U %a' /etc/raftkv /etc/raftkv/* /var/lib/raftkv/node2").splitlines())
    assert modes == {"raftkv 700", "raftkv 600"}
    assert host.run("ls /opt/raftkv/lib/*/site-packages/raftkv_consensus_sidecar_grpc/bin/raftkv-sidecar")
    on_host(host, "/opt/raftkv/bin/raftkv backup saved --config /etc/raftkv/raftkv.toml")
    assert b"red/plan" in (host.home / "saved").read_bytes()


def test_the_renewed_certificate_is_served(followed: dict[str, Machine]) -> None:
    """The running node shows the certificate that `--renew` wrote."""
    admin = followed["admin"]
    ask = f"import ssl; print(ssl.get_server_certificate(({HOSTS[0]!r}, 8080)), end='')"
    renewed = ssl.PEM_cert_to_DER_cert((admin.home / "mycluster/node1/node.pem").read_text())
    assert ssl.PEM_cert_to_DER_cert(admin.run(shlex.join([sys.executable, "-c", ask]))) == renewed


def test_an_installed_node_is_not_overwritten(followed: dict[str, Machine]) -> None:
    """Another node's folder is refused, and its own replaces neither edited options nor a running program."""
    host = followed[HOSTS[0]]
    shutil.copytree(followed[HOSTS[1]].home / "node2", host.home / "node2")
    before = host.run("echo '# edited' >>/etc/raftkv/raftkv.toml; cksum /etc/raftkv/*")
    refusal = on_host(host, "! sh node2/install.sh")
    assert "belongs to another node or cluster" in refusal
    assert "mv /etc/raftkv /etc/raftkv.node1" in refusal
    assert "its program stays" in on_host(host, "sh node1/install.sh raftkv-*.whl")
    assert host.run("cksum /etc/raftkv/*") == before


def test_the_wheel_for_the_hosts_processor_is_chosen(followed: dict[str, Machine]) -> None:
    """No wheel for it, or two, are refused."""
    host, own = followed[HOSTS[0]], f"raftkv-9_{os.uname().machine}.whl"
    host.run(f"mkdir some; cd some; touch {own} raftkv-9_other.whl raftkv-9-any.whl")
    assert f"to install some/{own}," in on_host(host, "sh node1/install.sh some/raftkv-9_*")
    assert "no wheel for this machine's" in on_host(host, "! sh node1/install.sh some/raftkv-9_other.whl")
    assert "give only one of them" in on_host(host, "! sh node1/install.sh some/*")


def test_unusable_certificates_replace_no_good_ones(followed: dict[str, Machine]) -> None:
    """The running node would go on with the old ones, and fail only at its next start."""
    host = followed[HOSTS[2]]
    before = host.run("cksum /etc/raftkv/*")
    shutil.copy(followed[HOSTS[1]].home / "node2/node.key", host.home / "node3")
    assert "does not match its key" in on_host(host, "! sh node3/install.sh")
    assert host.run("cksum /etc/raftkv/*") == before


def test_each_host_keeps_an_audit_log(followed: dict[str, Machine]) -> None:
    """It lies where the unit may write, and names the admin."""
    assert '"name": "admin", "target": "red"' in followed[HOSTS[0]].run("grep name_add /var/log/raftkv/audit.jsonl")


@pytest.mark.needs("systemd")
def test_systemd_accepts_the_unit(followed: dict[str, Machine]) -> None:
    """It knows every setting, and finds the programs."""
    assert followed[HOSTS[0]].run("systemd-analyze verify /etc/systemd/system/raftkv.service") == ""
