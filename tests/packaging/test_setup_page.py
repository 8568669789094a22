"""docs/setup.md, followed on empty machines in network namespaces: from `make dist` to a cluster for two teams.

The wheel, pip, `install.sh`, the user and the nodes are real; `stand_ins.sh` plays ssh, scp and systemctl. To save
time, the hosts share one /opt/raftkv, and find the wheel's dependencies installed.
"""

from __future__ import annotations

import os
import shlex
import shutil
import ssl
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from raftkv_testing.deployment import DEADLINE_S
from tests.support.machines import PATIENT, Machine, empty_machines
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

UNHURRIED = f"""raftkv() {{
    [ "$1" = doctor ] || {{ command raftkv "$@"; return; }}
    local end=$((SECONDS + {DEADLINE_S - 30:.0f}))
    until command raftkv doctor >/dev/null 2>&1 || ((SECONDS > end)); do sleep 1; done
    command raftkv doctor
}}
"""
"""The reader gives new nodes time to start, as the page says."""


def make_clone(folder: Path) -> None:
    """Copy what `make dist` needs. The reader's .venv is this test's environment."""
    programs()
    for name in ("Makefile", "pyproject.toml", "requirements.txt", "setup.py", "MANIFEST.in", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    for name in ("raftkv_client", "raftkv_core", "raftkv_server", "raftkv_testing", "plugins", "tools"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("*.egg-info", "tests"))
    (folder / ".venv").mkdir()
    for name in ("pyvenv.cfg", "lib"):
        (folder / ".venv" / name).symlink_to(Path(sys.prefix, name))
    (folder / ".venv/.installed").touch()


def prepare_hosts(folder: Path, machines: Mapping[str, Machine]) -> None:
    for name in ("bin", "opt", "dependencies"):
        (folder / name).mkdir()
    for name in ("ssh", "scp", "systemctl"):
        (folder / "bin" / name).symlink_to(Path(__file__).with_name("stand_ins.sh"))
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "raftkv" not in path.name and not path.name.startswith("pip"):
            (folder / "dependencies" / path.name).symlink_to(path)
    environ = {
        "PATH": f"{folder / 'bin'}:/usr/sbin:/usr/bin:/sbin:/bin",
        "PYTHON": sys.executable,
        "PYTHONPATH": folder / "dependencies",
        "PIP_NO_INDEX": "1",
        **PATIENT,
    }
    for host in HOSTS:
        machine = machines[host]
        machine.run(f"mkdir /opt/raftkv; mount --bind {shlex.quote(str(folder / 'opt'))} /opt/raftkv")
        variables = [f"{name}={value}" for name, value in (environ | {"HOME": machine.home}).items()]
        (folder / f"{host}.enter").write_text(f'exec {shlex.join([*machine.enter, "env", "-i", *variables])} "$@"')


def stop_services(folder: Path) -> None:
    services = []
    for file in folder.glob("*/service.pid"):
        with suppress(psutil.NoSuchProcess):
            services.append(psutil.Process(int(file.read_text())))
            services[-1].terminate()
    _gone, alive = psutil.wait_procs(services, DEADLINE_S)
    assert not alive


@pytest.fixture(scope="module")
def followed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Machine]]:
    """The machines after the page's last example; `admin` is the reader's."""
    folder = tmp_path_factory.mktemp("machines")
    with empty_machines(folder, ["admin", *HOSTS]) as machines:
        admin = machines["admin"]
        make_clone(admin.home)
        prepare_hosts(folder, machines)
        (folder / "bashrc").write_text(f"{UNHURRIED}unset BASH_ENV\n")
        environ = {
            "PATH": f"{folder / 'bin'}:{find_go(MODULE).path.parent}:{os.environ['PATH']}",  # the Go that built it
            "MACHINES": str(folder),
            "BASH_ENV": str(folder / "bashrc"),
            "XDG_CACHE_HOME": str(BUILT.parent),  # has the Go program
            **{"GOPROXY": "off", "PIP_NO_INDEX": "1"},
            **{f"ETCDCTL_{name}_TIMEOUT": "60s" for name in ("DIAL", "COMMAND")},
            **PATIENT,
        }
        try:
            with Reader(admin.home, enter=admin.enter, environ=environ) as reader:
                reader.follow(PAGE)
            yield machines
        finally:
            stop_services(folder)


def on_host(machine: Machine, script: str) -> str:
    """Run commands as ssh would."""
    return machine.run(f"sh {shlex.quote(f'{machine.home}.enter')} sh -ec {shlex.quote(script)}")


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
