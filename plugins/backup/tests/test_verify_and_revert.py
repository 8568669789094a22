"""The commands that use both the backups and their running cluster."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from raftkv_backup import cli_operations, restore
from raftkv_backup.command import _ask_epoch_of_cluster
from raftkv_backup.errors import BackupError
from raftkv_backup.verify_and_revert import check_current

from plugins.backup.tests.real_nodes import backup_options, wait_saved
from plugins.backup.tests.rig import EPOCH, Site
from raftkv_client import Client, errors
from raftkv_client.cli.keyspace import revert
from raftkv_testing.deployment import Deployment, wait_for
from tests.support.cluster import ClusterNode
from tests.support.options import set_options

Live = tuple[Site, Deployment, Client]


@pytest.fixture
def live(tmp_path: Path) -> Iterator[Live]:
    site = Site(tmp_path)
    node = ClusterNode(tmp_path / "node", options=backup_options(site, site.target))
    site.environ["RAFTKV_URL"] = url = f"http://127.0.0.1:{node.port}"
    with node.started(), Client(url) as db:
        yield site, node, db


def saved_moment(node: Deployment) -> str:
    wait_saved(node)
    return datetime.now(timezone.utc).isoformat()


def test_revert_restores_one_folder_or_key_from_a_backup(live: Live, monkeypatch: Any) -> None:
    """Its neighbours and leased keys stay as they are, and no decrypted file has a name that a kill would leave."""
    site, node, db = live
    (temporary := site.folder / "tmp").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    named: list[Path] = []
    check_position = restore.check_position
    monkeypatch.setattr(
        restore, "check_position", lambda *given: (named.extend(temporary.iterdir()), check_position(*given))
    )
    db.put_many(dict.fromkeys([b"shop/\xff", "shop/10", "shop/held", "shopping"], "old"))
    db.put("shop/1", "old", content_type="text/plain")
    moment = saved_moment(node)
    db.put_many(dict.fromkeys([b"shop/\xff", "shop/10", "shop/new", "shopping"], "new"))
    db.put("shop/held", "new", ttl=600)
    db.delete("shop/1")

    assert "--to '1 h ago' --from-backups`" in site.command("revert", "shop/", "--to", "1 h ago")[1]
    said = site.command("revert", "shop/1", "--exact", "--to", moment, "--from-backups", "--yes")[1]
    assert ("1 added, 0 changed, 0 removed" in said, db.get("shop/1").content_type) == (True, "text/plain"), said
    [line] = re.findall(r"\$ raftkv (revert .*)", (Path(__file__).parents[3] / "docs/run/backups.md").read_text())
    words = shlex.split(line.replace("yesterday 18:00", moment))
    assert "~ shop/10: new -> old" in site.command(*words, "--dry-run")[1]
    with monkeypatch.context() as patch:
        patch.setattr(revert, "confirm", lambda *_given, **_options: db.put("shop/10", "newer"))
        assert "nothing was changed" in site.command(*words)[1]
    assert "0 added, 2 changed, 1 removed" in site.command(*words, "--yes")[1]
    old = dict.fromkeys(["shop/1", "shop/10", "shop/\udcff"], "old")
    assert {each.key: each.text for each in db.range()} == {**old, "shop/held": "new", "shopping": "new"}
    assert [*named, *temporary.iterdir()] == []
    assert "0 added, 0 changed, 1 removed" in site.command("revert", "shop/1", "--exact", "--to", "0", "--yes")[1]


@pytest.mark.long
def test_revert_restores_a_large_folder_in_batches(live: Live) -> None:
    """The preview says so."""
    site, node, db = live
    db.put_many(values := {f"a/{number}": b"%d" % number * 1_000 for number in range(2_500)})
    moment = saved_moment(node)
    assert site.command("delete", "--prefix", "a/")[0] == 0
    assert "several transactions" in site.command("revert", "a/", "--to", moment, "--from-backups", "--yes")[1]
    assert {each.key: each.value for each in db.range()} == values


def test_verify_and_doctor_detect_backups_that_lag_the_cluster(live: Live) -> None:
    """An idle cluster's old backup is good. One that lacks a change is not, nor is a key that no member knows."""
    site, node, db = live
    db.put("a", "1")
    wait_saved(node)
    shutil.copytree(site.target, stale := site.folder / "stale")
    shutil.copytree(site.target / (epoch := node.status()["history_id"]), site.target / EPOCH)
    assert site.answer("verify", "--max-age", "0s")["epoch"] == epoch
    db.put("b", "1")
    words = ("backups", "verify", "--target", str(stale))
    assert site.command(*words, "--max-age", "1h")[0] == 0
    wait_for(lambda: "lacks the changes up to revision 2" in site.command(*words, "--max-age", "0s")[1], "its age")

    assert "backup_key" not in site.command("doctor", "--json")[1]
    site.key_file.write_text(cli_operations.make_key()[0])
    code, said = site.command("doctor")
    assert (code, "cannot read the backups of node1" in said) == (1, True), said


def test_verify_and_doctor_report_backups_that_the_key_cannot_decrypt(live: Live) -> None:
    """After a rotation that lost the old key, `verify` warns and the doctor fails, until that key is back."""
    site, node, db = live
    db.put("a", "1")
    before, old = saved_moment(node), site.key_file.read_text()
    private, public = cli_operations.make_key()
    node.stop()
    set_options(node, {"service.backup.recipients": [public]})
    site.key_file.write_text(private)
    node.start()
    wait_for(lambda: site.command("backups", "now")[0] == 0, "a full backup")
    for words, expected in (["backups", "verify"], 0), (["doctor"], 1):
        code, said = site.command(*words)
        assert (code, "cannot read 1 of the" in said) == (expected, True), said
    assert "append that key to the key file" in site.command("revert", "a", "--to", before, "--from-backups")[1]
    assert "later time with --to" in site.command("revert", "a", "--to", "1 h ago", "--from-backups")[1]
    site.key_file.write_text(old + private)
    assert "cannot read" not in site.command("backups", "verify")[1]
    assert "backup_key" not in site.command("doctor", "--json")[1]


@pytest.mark.long
def test_verify_fails_if_the_cluster_refuses_its_token_or_is_down(tmp_path: Path) -> None:
    """The error names the token's file."""
    site = Site(tmp_path)
    (accepted := tmp_path / "accepted.token").write_text(token := "a" * 32)
    (refused := tmp_path / "refused.token").write_text("b" * 32)
    options = {**backup_options(site, site.target), "transport.http.token_file": accepted}
    node = ClusterNode(tmp_path / "node", options=options, headers={"Authorization": f"Bearer {token}"})
    verify = ("backups", "verify", "--url", f"http://127.0.0.1:{node.port}", "--token-file")
    with node.started():
        node.put("a", b"1")
        wait_saved(node)
        assert site.command(*verify, str(accepted))[0] == 0
        code, said = site.command(*verify, str(refused))
        assert (code, f"refuses the token in {refused}" in said, "verified" in said) == (2, True, False), said
    code, said = site.command(*verify, str(refused), "--timeout", "1")
    assert (code, "not compared with the cluster" in said) == (1, True), said
    assert site.command(*verify, str(refused), "--timeout", "1", "--max-age", "1h")[0] == 0


@pytest.mark.parametrize(
    ("error", "is_excused"),
    [
        (errors.Unavailable("no connection", code="unreachable"), True),
        (errors.Unavailable("no leader", code="no_leader"), True),
        (errors.OutcomeUnknown("a proxy's 502", code="foreign_answer"), True),
        (errors.Unauthorized("unknown token", code="unauthorized"), False),
        (errors.InvalidRequest("the certificate is not trusted"), False),
        (errors.Overloaded("too fast", code="rate_limited"), False),
        (errors.Unavailable("unknown key id", code="issuer_keys_missing"), False),
    ],
    ids=repr,
)
def test_verify_skips_the_comparison_with_the_cluster_only_during_an_outage(error, is_excused):
    """A refusal would recur every night, and hide that the backups have stopped."""
    connect = Mock(side_effect=error)
    with nullcontext() if is_excused else pytest.raises(type(error)):
        assert _ask_epoch_of_cluster(connect, Mock(), may_skip=True) == ""


@pytest.mark.long
def test_verify_with_a_token_that_reads_no_key_needs_a_time_or_an_age(tmp_path: Path) -> None:
    """Without the cluster's revision, only the age of the newest backup can show that backups have stopped."""
    site = Site(tmp_path)
    (admin := tmp_path / "admin.token").write_text(token := "a" * 32)
    access = {"transport.http.token_file": admin, "transport.http.access": "names"}
    options = {**backup_options(site, site.target), **access}
    node = ClusterNode(tmp_path / "node", options=options, headers={"Authorization": f"Bearer {token}"})
    nightly = tmp_path / "nightly.token"
    verify = ("backups", "verify", "--url", f"http://127.0.0.1:{node.port}", "--token-file", str(nightly))
    with node.started():
        management = ("--url", f"http://127.0.0.1:{node.management_port}", "--token-file", str(admin))
        _, said = site.command("token", "add", "nightly", "--backup", "--json", *management)
        nightly.write_text(json.loads(said)["token"])
        node.put("a", b"1")
        wait_saved(node)

        code, said = site.command(*verify)
        assert (code, "nightly may not read" in said, "pass --max-age" in said) == (2, True, True), said
        assert site.command(*verify, "--max-age", "1h")[0] == 0
        assert site.command(*verify, "--max-age", "0s")[0] == 1
        assert site.command(*verify, "--at", datetime.now(timezone.utc).isoformat())[0] == 0


@pytest.mark.parametrize(("minutes_ahead", "is_current"), [(-1, True), (1, True), (-120, False), (120, False)])
def test_verify_detects_a_stale_backup_even_if_it_is_dated_in_the_future(monkeypatch, minutes_ahead, is_current):
    """A future date must not hide that backups have stopped, but clocks may differ a little."""
    now = datetime.now(timezone.utc)
    db = Mock(**{"txn.return_value.revision": 9, "revision_at.return_value": 8})
    fetched = Mock(position=Mock(epoch=EPOCH), revision=7, time=now + timedelta(minutes=minutes_ahead))
    monkeypatch.setattr("raftkv_backup.verify_and_revert.ask_node", lambda _db: Mock(own={"history_id": EPOCH}))
    with nullcontext() if is_current else pytest.raises(BackupError, match="up to revision 8"):
        check_current(db, fetched, now - timedelta(hours=1))
