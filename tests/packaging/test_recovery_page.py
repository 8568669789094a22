"""docs/recovery.md, followed on machines in network namespaces, and what `install.sh` does with backups.

The test causes each disaster before its recipe. The hosts run this environment's program; test_setup_page.py installs
the real wheel.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime, timezone
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for
from tests.support.hosts import admin_and_hosts, admin_environ, destroy, on_host
from tests.support.machines import Machine
from tools.docs.check import ROOT
from tools.docs.examples import Reader

PAGE = ROOT / "docs/recovery.md"
pytestmark = [
    *(pytest.mark.http, pytest.mark.lmdb, pytest.mark.backup, pytest.mark.long, pytest.mark.timeout(1800)),
    pytest.mark.needs("root", "packet_filters", "overlays"),
]
INSTALL = "sh {}/install.sh raftkv-*.whl"


class Site:
    """The admin's machine, the hosts by the first part of their names, and a folder that all of them share."""

    def __init__(self, folder: Path, machines: Mapping[str, Machine]) -> None:
        self.hosts = {name.partition(".")[0]: machine for name, machine in machines.items()}
        self.home, self.target = machines["admin"].home, folder / "backups"
        self.environ = admin_environ(folder)
        self.target.mkdir()
        self.target.chmod(0o777)
        (folder / "opt/bin").mkdir()
        (folder / "opt/bin/raftkv").symlink_to(Path(sys.executable).with_name("raftkv"))
        (folder / "opt/bin/pip").symlink_to("/bin/true")
        (self.home / "dist").mkdir()
        (self.home / "dist/raftkv-0-py3-none-any.whl").touch()

    def run(self, script: str, cluster: str = "mycluster") -> str:
        """Run commands as the admin."""
        variables = shlex.join(f"{name}={value}" for name, value in self.environ.items())
        script = f"[ ! -e {cluster}/admin.env ] || source {cluster}/admin.env; {script}"
        return self.hosts["admin"].run(f"env {variables} bash -ec {shlex.quote(script)}")

    def copy(self, host: str, files: str) -> None:
        self.run(f"scp -qr {files} dist/* root@{host}.example.org:")

    def wait_saved(self, cluster: str = "mycluster") -> str:
        """Wait until the target has every change, and return its epoch."""

        def epoch() -> str:
            status = json.loads(self.run("raftkv status --json", cluster))
            listed = self.run("raftkv backups list --json 2>/dev/null || echo []", cluster)
            saved = {(each["id"], each["revision"]) for each in json.loads(listed)}
            return status["history_id"] if (status["history_id"], status["revision"]) in saved else ""

        return wait_for(epoch, "the upload")


@contextmanager
def site_of(folder: Path, *hosts: str) -> Iterator[Site]:
    with admin_and_hosts(folder, [f"{host}.example.org" for host in hosts]) as machines:
        yield Site(folder, machines)


@pytest.mark.parametrize(
    "engine", [pytest.param(name, marks=getattr(pytest.mark, name)) for name in ("pysyncobj", "sidecar")]
)
def test_each_recipe_works(tmp_path: Path, engine: str) -> None:
    """One cluster goes through all four. At the end, a team's token and authority still work."""
    recipes = dict(re.findall(r"^## (.*)\n((?:(?!## ).*\n)*)", PAGE.read_text("utf-8"), re.MULTILINE))
    with site_of(tmp_path, "kv1", "kv2", "kv3", "kv4", "new1", "new2", "new3") as site:
        hosts = ",".join(f"kv{number}.example.org" for number in (1, 2, 3))
        site.run(f"raftkv init mycluster --hosts {hosts} --consensus {engine} --backup {site.target}")
        for number in (1, 2, 3):
            site.copy(f"kv{number}", f"mycluster/node{number}")
            on_host(site.hosts[f"kv{number}"], INSTALL.format(f"node{number}"))
        site.run("raftkv doctor; raftkv token add red --read 'app/*' >red.token; cp mycluster/ca.pem red.pem")
        revision = site.run("raftkv put app/theme dark; raftkv put app/port 5432").split()[-1]
        site.wait_saved()
        moment = f'"{datetime.now(timezone.utc).isoformat()}"'
        site.run("raftkv delete --prefix app/")
        site.wait_saved()
        variables = dict(re.findall(r"^(RAFTKV_\w+)=(.*)", site.run("env"), re.MULTILINE))

        with Reader(site.home, enter=site.hosts["admin"].enter, environ=site.environ | variables) as reader:

            def follow(title: str, *replacements: tuple[str, str]) -> None:
                text = recipes.pop(title)
                for shown, typed in replacements:
                    text = text.replace(shown, typed)
                (tmp_path / "recipe.md").write_text(text)
                reader.follow(tmp_path / "recipe.md")

            follow(
                "A key deleted by mistake",
                ('--at "10 min ago"', f"--revision {revision}"),
                ('"yesterday 18:00"', moment),
            )
            destroy(site.hosts["kv3"])
            follow("A dead node")
            destroy(site.hosts["kv2"], site.hosts["kv4"])
            follow("A lost majority")
            site.run("raftkv put app/last word")
            epoch = site.wait_saved()
            destroy(site.hosts["kv1"])
            refusal = site.run(f"! raftkv init mycluster --restore {site.target} --hosts {hosts} </dev/null")
            assert ("--epoch" in refusal, epoch[:8] in refusal) == (True, True)
            follow("Everything lost", ("--hosts new1", f"--epoch {epoch} --hosts new1"))  # in place of a terminal
        assert [*recipes] == ["A machine put back to a snapshot", "A cloned machine"]  # they link to the recipes
        assert site.run("raftkv get app/last --token-file red.token --ca-file red.pem").strip() == "word"
        assert site.wait_saved() != epoch
        assert not any(b"AGE-SECRET" in path.read_bytes() for path in site.home.glob("mycluster/node*/*.*"))


@pytest.mark.sidecar
def test_install_restores_once_and_starts_no_empty_cluster(tmp_path: Path) -> None:
    """A node gets backups after its start, and is then restored on its own host with nothing but their key."""
    with site_of(tmp_path, "kv1") as site:
        host = site.hosts["kv1"]
        site.run("raftkv init mycluster --hosts kv1.example.org")
        site.copy("kv1", "mycluster/node1")
        on_host(host, f"{INSTALL.format('node1')}; echo '# edited' >>/etc/raftkv/raftkv.toml")
        assert "raftkv init FOLDER --backup ADDRESS" in site.run("raftkv doctor")
        site.run("raftkv token add red --read '*' >red.token; raftkv put key old")
        site.run(f"raftkv init mycluster --backup {site.target}")
        site.copy("kv1", "mycluster/node1")
        on_host(host, 2 * "sh node1/install.sh --backup; " + "systemctl stop raftkv; systemctl start raftkv")
        assert f'"-{site.target}"' in host.run("cat /etc/systemd/system/raftkv.service.d/backup.conf")
        assert "# edited" in host.run("cat /etc/raftkv/raftkv.toml")
        assert "no backups" not in site.run("raftkv doctor")
        site.wait_saved()

        site.run("mv mycluster/backup.key .; rm -r mycluster")
        options = f"--restore {site.target} --key-file backup.key --short-revisions --min-revision {5 * 10**13}"
        site.run(f"raftkv init new --hosts kv1.example.org {options}")
        on_host(host, "systemctl stop raftkv; rm -r /etc/raftkv node1")
        site.copy("kv1", "new/node1")
        refused = (
            f"! {INSTALL.format('node1')}; ! systemctl is-active --quiet raftkv && [ ! -e /etc/raftkv/raftkv.toml ]"
        )
        assert "copy restore.backup beside" in on_host(host, refused)
        site.copy("kv1", "new/restore.backup")
        assert "holds data" in on_host(host, refused)
        assert "is not the file that" in on_host(host, f"rm -r /var/lib/raftkv/*; echo >>restore.backup; {refused}")
        site.copy("kv1", "new/restore.backup")
        assert "has the data of the backup" in on_host(host, INSTALL.format("node1"))
        assert not (host.home / "restore.backup").exists()
        assert site.run("raftkv doctor >/dev/null; raftkv get key --token-file red.token", "new").strip() == "old"
        assert 5 * 10**13 < int(site.run("raftkv put key new", "new").split()[-1]) < 10**14

        site.run("raftkv init new --renew")
        site.copy("kv1", "new/node1 new/restore.backup")
        upgrade = f"systemctl stop raftkv; {INSTALL.format('node1')}"
        for again in ("sh node1/install.sh", upgrade, f"rm /etc/raftkv/raftkv.toml; {upgrade}"):
            assert "has the data" not in on_host(host, again)
            assert site.run("raftkv doctor >/dev/null; raftkv get key", "new").strip() == "new"
        destroy(host)
        assert "has lost its disk, replace it" in on_host(host, f"! {INSTALL.format('node1')}")


@pytest.mark.sidecar
def test_install_takes_nothing_from_an_earlier_restore(tmp_path: Path) -> None:
    """A drill used a copy of the folder, so its node had the same ids. scp leaves the files of an older folder."""
    with site_of(tmp_path, "kv1") as site:
        host, hosts = site.hosts["kv1"], "--hosts kv1.example.org"
        restore = f"{hosts} --restore {ROOT / 'tests/released/format-5/backup'}"
        site.run(f"raftkv init real {hosts}; cp -r real drill")
        site.run(f"raftkv init drill {restore}; raftkv init real {restore}; raftkv init empty {hosts}")
        site.copy("kv1", "drill/node2 drill/restore.backup")
        on_host(host, f"{INSTALL.format('node2')}; systemctl stop raftkv")
        site.copy("kv1", "real/node2 real/restore.backup")
        refused = f"! {INSTALL.format('node2')}"
        assert "did not begin with this folder's backup" in on_host(host, refused)
        assert "holds data" in on_host(host, f"rm -r /etc/raftkv; {refused}")
        site.copy("kv1", "empty/node1")
        assert "left from another cluster" in on_host(host, f"cp node2/restore node1; ! {INSTALL.format('node1')}")
