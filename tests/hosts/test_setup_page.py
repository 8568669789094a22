"""docs/run/setup.md and the pages that build on it, followed on empty hosts; and `install.sh` alone on the result."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.hosts.lab import MARKS, Lab, open_lab
from tests.hosts.wheels import copy_sources
from tools.docs.check import ROOT
from tools.docs.examples import blocks, commands
from tools.go.programs import BUILT, find_go
from tools.packaging.wheels import programs
from tools.sidecar import MODULE

PAGE = ROOT / "docs/run/setup.md"
SUMS = "cksum /etc/raftkv/*.*"
pytestmark = MARKS


def make_clone(folder: Path) -> None:
    """The reader's .venv is this test's environment."""
    programs()
    copy_sources(folder)
    shutil.copy(ROOT / "tests/hosts/plugin/raftkv_no_secrets.py", folder)
    (folder / ".venv").mkdir()
    for name in ("pyvenv.cfg", "lib"):
        (folder / ".venv" / name).symlink_to(Path(sys.prefix, name))
    for stamp in (".installed", ".admin-installed"):
        (folder / ".venv" / stamp).touch()


@pytest.fixture(scope="module")
def followed(tmp_path_factory: pytest.TempPathFactory, wheel: Path) -> Iterator[Lab]:
    """The hosts after the last example, each with a copy of its folder and the wheels."""
    make_clone(home := tmp_path_factory.mktemp("admin"))
    with open_lab(home) as lab:
        lab.hosts("up 1 2 3 4")
        lab.run("echo User unknown >>/etc/ssh/ssh_config")  # the lab's own file; the hosts lack the admin's login
        environ = {
            "PATH": f"{find_go(MODULE).path.parent}:{os.environ['PATH']}",  # the Go that built it
            "XDG_CACHE_HOME": str(BUILT.parent),  # has the Go program
            **{"GOPROXY": "off", "PIP_NO_INDEX": "1"},
        }
        with lab.reader(environ) as reader:
            for page in (PAGE, PAGE.with_name("deploy.md"), PAGE.with_name("upgrades.md")):
                reader.follow(page)
        for host in (1, 2, 3):
            lab.copy(host, f"mycluster/node{host} dist/*")
        yield lab


def test_documented_setup_creates_a_two_team_cluster() -> None:
    """The first section ends with a cluster that keeps two teams apart."""
    lines = PAGE.read_text("utf-8").splitlines()
    first = [block for block in blocks(PAGE) if block.line < lines.index("## Hand it to the teams")]
    assert [block.mark for block in first] == [""] * len(first)
    assert sum(len(commands(block.body)[1]) for block in first) <= 9


def test_installed_files_are_private_to_the_service_user(followed: Lab) -> None:
    """Nobody else reads them, the program came in the wheel, and commands on the host find the node."""
    modes = set(followed.on(2, "stat -c '%U %a' /etc/raftkv /etc/raftkv/*.* /var/lib/raftkv/node2").splitlines())
    assert modes == {"raftkv 700", "raftkv 600"}
    followed.on(2, "ls /opt/raftkv/lib/*/site-packages/raftkv_consensus_sidecar_grpc/bin/raftkv-sidecar")
    followed.on(2, "raftkv backup saved --config /etc/raftkv/raftkv.toml; grep -q red/plan saved")
    assert "node2, " in followed.on(2, "raftkv status")


def test_an_installed_node_is_not_overwritten(followed: Lab) -> None:
    """Another node's folder is refused, and its own replaces neither edited options nor a running program."""
    followed.copy(1, "mycluster/node2")
    before = followed.on(1, f"echo '# edited' >>/etc/raftkv/raftkv.toml; {SUMS}")
    refusal = followed.on(1, "! sh node2/install.sh")
    assert "belongs to another node or cluster" in refusal
    assert "mv /etc/raftkv /etc/raftkv.node1" in refusal
    assert "its program stays" in followed.on(1, "sh node1/install.sh raftkv-*.whl")
    assert "edited on this host:\n/etc/raftkv/raftkv.toml\n" in followed.on(1, "! sh node1/install.sh --apply")
    assert followed.on(1, SUMS) == before


def test_installer_selects_the_wheel_for_the_host_architecture(followed: Lab) -> None:
    """The installer fails if no wheel matches, or if two do."""
    own = f"raftkv-9_{os.uname().machine}.whl"
    followed.on(1, f"mkdir some; cd some; touch {own} raftkv-9_other.whl raftkv-9-any.whl")
    assert f"to install some/{own}," in followed.on(1, "sh node1/install.sh some/raftkv-9_*")
    assert "no wheel for this machine's" in followed.on(1, "! sh node1/install.sh some/raftkv-9_other.whl")
    assert "give only one of them" in followed.on(1, "! sh node1/install.sh some/*")


def test_installer_keeps_working_certificates_if_the_new_ones_are_invalid(followed: Lab) -> None:
    """The running node would go on with the old ones, and fail only at its next start."""
    before = followed.on(3, SUMS)
    followed.copy(3, "mycluster/node2/node.key")
    assert "does not match its key" in followed.on(3, "mv node.key node3; ! sh node3/install.sh")
    assert followed.on(3, SUMS) == before


def test_each_host_keeps_an_audit_log(followed: Lab) -> None:
    """It lies where the unit may write, and names the admin."""
    assert '"name": "admin", "target": "red"' in followed.on(1, "grep name_add /var/log/raftkv/audit.jsonl")


def test_systemd_accepts_the_unit(followed: Lab) -> None:
    """It knows every setting, and finds the programs."""
    assert followed.on(1, "systemd-analyze verify /etc/systemd/system/raftkv.service") == ""


def test_systemd_replaces_a_hung_supervisor(followed: Lab) -> None:
    """Only that member restarts, and the journal has the supervisor's stack."""

    def show(host: int, name: str) -> str:
        return followed.on(host, f"systemctl show --value --property {name} raftkv").strip()

    hung, healthy = show(3, "MainPID"), show(1, "MainPID")
    followed.on(3, f"kill -STOP {hung}")
    wait_for(lambda: show(3, "MainPID") not in (hung, "0") and show(3, "SubState") == "running", "a restart", 280)
    assert "supervisor.py" in followed.on(3, "journalctl -u raftkv")
    assert show(1, "MainPID") == healthy


def test_failed_service_start_is_reported_with_its_cause(followed: Lab) -> None:
    """The journal has the cause at error priority, and ordinary lines at a lower one."""
    followed.on(2, "systemctl stop raftkv; systemd-run --unit web python3 -m http.server 8080 -d /media")
    wait_for(lambda: followed.on(2, "ss -Hltn sport 8080"), "the other server")
    assert "8080" in followed.on(2, "! sh node2/install.sh raftkv-*.whl")
    errors = followed.on(2, "systemctl stop web; sh node2/install.sh --apply; journalctl -u raftkv -p err")
    assert ("8080" in errors, "[info" in errors) == (True, False), errors


def test_deploy_repairs_failed_members_even_if_the_cluster_has_no_quorum(followed: Lab) -> None:
    """By a user with sudo. The same run removes a member, and stops it."""
    for host in (1, 2, 3, 4):
        followed.on(host, "useradd -m -p x ops; cp -r .ssh ~ops; echo 'ops ALL=NOPASSWD: ALL' >/etc/sudoers.d/ops")
        followed.on(host, "chown -R ops ~ops")
    for host in (1, 2):
        followed.on(host, "rm /etc/raftkv/node.key; ! systemctl restart raftkv")
    followed.run("raftkv init mycluster --remove kv4.example.org")
    assert "node4: stopped" in followed.deploy("--user ops")
    assert followed.on(4, "! systemctl is-active raftkv") == "inactive\n"
    assert "checked 3 of 3 members" in followed.run("raftkv doctor")
