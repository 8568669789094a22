"""A cluster's folder in the hands of several admins."""

from __future__ import annotations

import re

import msgspec
import pytest
from raftkv_backup import cli_operations

from raftkv_client.cli.cluster.doctor_remedies import adapt_remedies_to_deployment
from raftkv_ops.deploy.config_diff import describe_changes
from raftkv_ops.init.cluster_directory import Cluster
from tests.ops.init.folders import contents, init
from tests.support.admin_env import read_admin_env
from tests.support.commands import said_here

pytestmark = pytest.mark.sidecar


@pytest.fixture
def folder(tmp_path):
    init(tmp_path / "c", "--hosts", "kv1", "--backup", "/mnt/backups")
    return tmp_path / "c"


def test_admin_env_still_works_after_its_folder_is_moved(folder):
    """A copy that lacks the file gets it again."""
    (folder / "admin.env").unlink()
    init(folder, "--update")
    moved = folder.rename(folder.with_name("other's copy"))
    assert {read_admin_env(moved, each)["RAFTKV_CA_FILE"] for each in ("sh", "bash")} == {str(moved / "ca.pem")}


def test_admin_env_of_an_old_release_is_refused_with_a_remedy_that_works(folder):
    """It does not define the variable that a new path would use."""
    (environment := folder / "admin.env").write_text(f"export RAFTKV_CA_FILE={folder}/ca.pem\n")
    before = contents(folder)
    refused = said_here("init", folder, "--rotate-backup-key")
    assert (refused.returncode, "Move that file aside" in " ".join(refused.stderr.split())) == (2, True)
    assert contents(folder) == before
    environment.unlink()
    init(folder, "--update")
    init(folder, "--rotate-backup-key")


def test_rotation_is_refused_with_a_stale_or_missing_backup_key(folder):
    """A stale key does not become the recipient again. A lost key can still be replaced."""
    stale = (key := folder / "backup.key").read_bytes()
    init(folder, "--rotate-backup-key")
    key.unlink()
    assert "lacks the current key" in said_here("init", folder, "--rotate-backup-key").stderr
    key.write_bytes(stale)
    before = contents(folder)
    assert "lacks the current key" in said_here("init", folder, "--rotate-backup-key").stderr
    assert "before a backup key rotation" in said_here("init", folder, "--backup", "/mnt/backups").stderr
    assert contents(folder) == before
    private, public = cli_operations.make_key()
    key.write_bytes(stale + private.encode())
    init(folder, "--backup", "/mnt/backups")
    assert public in (folder / "node1/raftkv.toml").read_text()


@pytest.mark.parametrize("table", ["[sign_in.jwt]", "[[sign_in.jwt.issuers]]"])
def test_generated_node_config_keeps_the_key_order_of_the_shared_config(folder, table):
    """Another order alone is a change to deploy."""
    for order in ("b", "ab", "ba", "cab"):
        before, names = contents(folder / "node1"), ", ".join(f'{each} = "user"' for each in order)
        (folder / "raftkv.toml").write_text(f"{table}\nnames = {{ {names} }}\n")
        init(folder, "--update")
        after = contents(folder / "node1")
        assert re.findall(r"'(\w)': 'user'", str(msgspec.toml.decode(after["raftkv.toml"]))) == [*order]
        assert [*describe_changes(before, after)]


def test_doctor_suggests_init_and_deploy_if_the_cluster_has_a_deployment_folder(folder, monkeypatch):
    """Only for the cluster that the folder describes."""

    def command(cluster_id, check, given):
        finding = {"check": check, "remedy": "Do it", "command": given}
        adapt_remedies_to_deployment({"cluster_id": cluster_id, "findings": [finding]})
        return finding["command"].replace(str(folder), "c")

    monkeypatch.setenv("RAFTKV_CA_FILE", str(folder / "ca.pem"))
    own, replace = Cluster.read(folder).choices.id, "raftkv members replace node1 NEW_ID"
    assert command(own, "member_away", replace) == "raftkv init c --add kv1 && raftkv deploy c --wheel dist/"
    remove = "raftkv members remove node2"
    assert command(own, "observer_away", remove) == "raftkv init c --remove node2 && raftkv deploy c"
    assert command(own, "write_checks", "") == "raftkv deploy c"
    assert command(own, "spare_members", "") == ""
    assert command(32 * "0", "member_away", replace) == replace


@pytest.mark.parametrize("remedy", ["Run `raftkv init FOLDER --remove HOST`", "Run `raftkv deploy FOLDER`"])
def test_doctor_substitutes_the_folder_path_into_remedy_text(folder, monkeypatch, remedy):
    """The path appears in the text of the remedy, not only in its command."""
    monkeypatch.setenv("RAFTKV_CA_FILE", str(folder / "ca.pem"))
    finding = {"check": "urls", "remedy": remedy, "command": ""}
    adapt_remedies_to_deployment({"cluster_id": Cluster.read(folder).choices.id, "findings": [finding]})
    assert finding["remedy"] == remedy.replace("FOLDER", str(folder))
