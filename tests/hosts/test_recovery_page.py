"""docs/run/recovery.md on real hosts, each disaster before its recipe; and what `install.sh` does with backups."""

from __future__ import annotations

import re
from datetime import datetime, timezone

import pytest

from tests.hosts.lab import MARKS, TARGET, THREE, Lab
from tools.docs.check import ROOT

PAGE = ROOT / "docs/run/recovery.md"
pytestmark = MARKS
INSTALL = "sh {}/install.sh raftkv-*.whl"


@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_each_recovery_recipe_works(lab: Lab, engine: str) -> None:
    """One cluster goes through all four. At the end, a team's token and authority still work."""
    recipes = dict(re.findall(r"^## (.*)\n((?:(?!## ).*\n)*)", PAGE.read_text("utf-8"), re.MULTILINE))
    lab.hosts("up 1 2 3 4 5 6 7")
    lab.run(f"raftkv init mycluster --hosts {THREE} --consensus {engine} --backup {TARGET}")
    lab.deploy("--wheel dist")
    lab.run("raftkv doctor; raftkv token add red --read 'app/*' >red.token; cp mycluster/ca.pem red.pem")
    revision = lab.run("raftkv put app/theme dark; raftkv put app/port 5432").split()[-1]
    lab.wait_saved()
    moment = f'"{datetime.now(timezone.utc).isoformat()}"'
    lab.run("raftkv delete --prefix app/")
    lab.wait_saved()
    variables = dict(re.findall(r"^(RAFTKV_\w+)=(.*)", lab.run("env"), re.MULTILINE))

    with lab.reader(variables) as reader:

        def follow(title: str, *replacements: tuple[str, str]) -> None:
            text = recipes.pop(title)
            for shown, typed in replacements:
                text = text.replace(shown, typed)
            (lab.home / "recipe.md").write_text(text)
            reader.follow(lab.home / "recipe.md")

        follow(
            "A key deleted by mistake",
            ('--at "10 min ago"', f"--revision {revision}"),
            ('"yesterday 18:00"', moment),
        )
        lab.hosts("wipe 3")
        follow("A dead node")
        lab.hosts("wipe 2 4")
        follow("A lost majority")
        lab.run("raftkv put app/last word")
        epoch = lab.wait_saved()
        lab.hosts("wipe 1")
        refusal = lab.run(f"! raftkv init mycluster --restore {TARGET} --hosts {THREE} </dev/null")
        assert ("--epoch" in refusal, epoch[:8] in refusal) == (True, True)
        names = [(f"new{number}.", f"kv{number + 4}.") for number in (1, 2, 3)]
        follow("Everything lost", *names, ("--hosts ", f"--epoch {epoch} --hosts "))  # in place of a terminal
    # The first two link to the recipes, and tests/integration/test_copied_cluster.py runs the third.
    assert [*recipes] == ["A machine put back to a snapshot", "A cloned machine", "A refusal that a copy caused"]
    assert lab.run("raftkv get app/last --token-file red.token --ca-file red.pem").strip() == "word"
    assert lab.wait_saved() != epoch
    assert not any(b"AGE-SECRET" in path.read_bytes() for path in lab.home.glob("mycluster/node*/*.*"))


@pytest.mark.sidecar
def test_installer_restores_a_backup_only_once_and_never_starts_an_empty_cluster(lab: Lab) -> None:
    """A node gets backups after its start, and is then restored on its own host with nothing but their key."""
    lab.hosts("up 1")
    lab.copy(1, "dist/*")
    lab.run("raftkv init mycluster --hosts kv1.example.org")
    lab.copy(1, "mycluster/node1")
    lab.on(1, f"{INSTALL.format('node1')}; echo '# edited' >>/etc/raftkv/raftkv.toml")
    assert f"raftkv init {lab.home.resolve()}/mycluster --backup ADDRESS" in lab.run("raftkv doctor")
    lab.run("raftkv token add red --read '*' >red.token; raftkv put key old")
    lab.run(f"raftkv init mycluster --backup {TARGET}")
    lab.copy(1, "mycluster/node1")
    lab.on(1, 2 * "sh node1/install.sh --backup; " + "systemctl daemon-reload; systemctl restart raftkv")
    assert f'"-{TARGET}"' in lab.on(1, "cat /etc/systemd/system/raftkv.service.d/backup.conf")
    assert "# edited" in lab.on(1, "cat /etc/raftkv/raftkv.toml")
    assert "no backups" not in lab.run("raftkv doctor")
    lab.wait_saved()

    lab.run("mv mycluster/backup.key .; rm -r mycluster")
    options = f"--restore {TARGET} --key-file backup.key --short-revisions --min-revision {5 * 10**13}"
    lab.run(f"raftkv init mycluster --hosts kv1.example.org {options}")
    lab.on(1, "systemctl stop raftkv; rm -r /etc/raftkv node1")
    lab.copy(1, "mycluster/node1")
    refused = f"! {INSTALL.format('node1')}; ! systemctl is-active --quiet raftkv && [ ! -e /etc/raftkv/raftkv.toml ]"
    assert "copy restore.backup beside" in lab.on(1, refused)
    lab.copy(1, "mycluster/restore.backup")
    assert "holds data" in lab.on(1, refused)
    assert "is not the file that" in lab.on(1, f"rm -r /var/lib/raftkv/*; echo >>restore.backup; {refused}")
    lab.copy(1, "mycluster/restore.backup")
    assert "has the data of the backup" in lab.on(1, INSTALL.format("node1"))
    lab.on(1, "[ ! -e restore.backup ]")
    assert lab.run("raftkv doctor >/dev/null; raftkv get key --token-file red.token").strip() == "old"
    assert 5 * 10**13 < int(lab.run("raftkv put key new").split()[-1]) < 10**14

    lab.run("raftkv init mycluster --renew")
    lab.copy(1, "mycluster/node1 mycluster/restore.backup")
    upgrade = f"systemctl stop raftkv; {INSTALL.format('node1')}"
    for again in ("sh node1/install.sh", upgrade, f"rm /etc/raftkv/raftkv.toml; {upgrade}"):
        assert "has the data" not in lab.on(1, again)
        assert lab.run("raftkv doctor >/dev/null; raftkv get key").strip() == "new"
    lab.on(1, "systemctl stop raftkv; rm -r /var/lib/raftkv/*; ! systemctl start raftkv")
    assert "has lost its disk, replace it" in lab.on(1, f"! {INSTALL.format('node1')}")


@pytest.mark.sidecar
def test_install_ignores_files_of_an_earlier_restore(lab: Lab) -> None:
    """A drill used a copy of the folder, so its node had the same ids. scp leaves the files of an older folder."""
    lab.hosts("up 1")
    lab.copy(1, "dist/*")
    hosts = "--hosts kv1.example.org"
    restore = f"{hosts} --restore {ROOT / 'tests/released/format-5/backup'}"
    lab.run(f"raftkv init real {hosts}; cp -r real drill")
    lab.run(f"raftkv init drill {restore}; raftkv init real {restore}; raftkv init empty {hosts}")
    lab.copy(1, "drill/node2 drill/restore.backup")
    lab.on(1, f"{INSTALL.format('node2')}; systemctl stop raftkv")
    lab.copy(1, "real/node2 real/restore.backup")
    refused = f"! {INSTALL.format('node2')}"
    assert "did not begin with this folder's backup" in lab.on(1, refused)
    assert "holds data" in lab.on(1, f"rm -r /etc/raftkv; {refused}")
    lab.copy(1, "empty/node1")
    assert "left from another cluster" in lab.on(1, f"cp node2/restore node1; ! {INSTALL.format('node1')}")
