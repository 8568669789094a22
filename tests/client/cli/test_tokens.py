"""`raftkv token`, and what commands and the client say about rights."""

from __future__ import annotations

import json
import re
import shlex
from datetime import datetime, timezone
from functools import partial
from pathlib import Path

import pytest

from raftkv_client import Client, Forbidden
from raftkv_client.cli.cluster.permission_patterns import team_rules, warning_for
from raftkv_core import commands
from raftkv_server.cli.errors import ExitCode
from raftkv_testing.deployment import Deployment
from tests.client.cli import admin_cluster
from tests.client.cli.admin_cluster import Cluster
from tests.support.commands import said_here

cluster = admin_cluster.cluster


def test_a_token_is_added_rotated_and_removed(cluster: Cluster) -> None:
    """Both tokens work until one is removed by its id. The list shows rights and ids, and never a token."""
    first = cluster.add("deploy", "--write", "app/*", "--read", "a", "--read", "b c", file="old")
    second = cluster.add("deploy")
    assert [cluster.run("put", "app/a", "1", caller=each)[0] for each in ("old", "deploy")] == [0, 0]
    listed = cluster.run("token", "list")[1]
    assert re.search(
        rf"^deploy +write 'app/\*', read a, read 'b c' +{first} \(.*\), {second} \(", listed, re.MULTILINE
    )
    assert (cluster.folder / "deploy").read_text().strip() not in listed + cluster.run("token", "list", "--json")[1]
    assert cluster.run("token", "remove", "deploy", "--id", first, "--read", "b c") == (
        0,
        "removed from deploy\n",
        "",
    )
    assert [cluster.run("get", "app/a", caller=each)[0] for each in ("old", "deploy")] == [2, 0]
    assert json.loads(cluster.run("token", "list", "--json")[1])[0]["read"] == ["a"]
    assert cluster.run("token", "remove", "deploy") == (0, "deploy is removed\n", "")
    assert cluster.run("get", "app/a", caller="deploy")[0] == ExitCode.CONFIGURATION


def test_token_can_command_exits_with_0_if_allowed_and_1_if_denied(cluster: Cluster) -> None:
    """`token can` exits with 0 or 1, and names the rule that allows the access."""
    cluster.add("deploy", "--write", "app/*", "--metrics")
    assert cluster.run("token", "can", "deploy", "read", "app/a") == (0, "yes, by the permission 'app/*'\n", "")
    assert cluster.run("token", "can", "deploy", "read", "other") == (1, "no\n", "")
    assert cluster.run("token", "can", "deploy", "metrics")[:2] == (0, "yes\n")
    assert cluster.run("token", "can", "deploy", "fly")[0] == ExitCode.CONFIGURATION


@pytest.mark.parametrize("option", ["--id", "--read", "--write"])
def test_token_remove_rejects_an_empty_option_value_and_keeps_the_user(cluster: Cluster, option: str) -> None:
    """An empty option is refused, because without it the command would remove the whole name."""
    cluster.add("deploy", "--admin")
    assert cluster.run("token", "remove", "deploy", option, "")[0] == ExitCode.CONFIGURATION
    assert cluster.run("token", "can", "deploy", "admin")[0] == 0


def test_unconfirmed_removal_exits_as_unknown_outcome(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The exit code is that of an unknown outcome, and the error names the member."""

    async def late(*_arguments: object, **_options: object) -> list[str]:
        return ["node3"]

    cluster.add("deploy")
    monkeypatch.setattr(cluster.served.store, "names_unconfirmed", late)
    status, _out, said = cluster.run("token", "remove", "deploy")
    assert (status, "not confirmed by node3" in said) == (ExitCode.OUTCOME_UNKNOWN, True)


@pytest.mark.parametrize(
    "words",
    [
        ("put", "it's $(a key)", "1"),
        ("put", "--", "--admin", "1"),
        ("ls", "other/"),
        ("lock", "job", "--", "true"),
        ("settings",),
    ],
)
def test_permission_error_suggests_a_working_grant_command(cluster: Cluster, words: tuple[str, ...]) -> None:
    """An admin can run the suggested command unchanged for any key, and it creates no token."""
    cluster.add("deploy", "--write", "app/*")
    status, _out, said = cluster.run(*words, caller="deploy")
    assert status == ExitCode.CONFIGURATION
    _raftkv, *line = shlex.split(said.partition("an admin can allow it: ")[2])
    warning = f"warning: {warning_for('locks/job/*')}\n" if words[0] == "lock" else ""
    assert cluster.run(*line) == (0, "deploy is updated\n", warning)
    assert cluster.run(*words, caller="deploy")[0] == 0
    assert (cluster.run("token", "can", "deploy", "admin")[0] == 0) == (words == ("settings",))


def test_permission_error_suggests_no_wildcard_for_a_key_with_a_star(cluster: Cluster) -> None:
    """The error suggests no command, because that rule would allow more than the one key."""
    cluster.add("deploy")
    assert "token add" not in cluster.run("put", "a*", "1", caller="deploy")[2]


def test_client_reports_the_missing_permission_on_errors_and_the_last_writer_on_reads(cluster: Cluster) -> None:
    """The error has name, right and key. Every kind of read says which name wrote last."""
    cluster.add("deploy", "--write", "app/*")
    with Client(cluster.url, token_file=str(cluster.folder / "deploy")) as db:
        with pytest.raises(Forbidden) as raised:
            db.put("other", "1")
        error = raised.value
        assert (error.name, error.right, error.key, error.outcome) == ("deploy", "write", "other", "not_applied")
        db.put("app/a", "1")
        assert [entry.writer for entry in (db.get("app/a"), *db.range("app/"))] == ["deploy", "deploy"]
        with pytest.raises(Forbidden):
            db.watch("other/")
    assert json.loads(cluster.run("get", "app/a", "--json")[1])["writer"] == "deploy"
    cluster.run("put", "app/a", "2")
    assert "writer" not in json.loads(cluster.run("get", "app/a", "--json")[1])


@pytest.mark.long
def test_token_commands_work_with_config_instead_of_a_token(tmp_path: Path) -> None:
    """With --config, every command works without a token."""
    with Deployment(tmp_path, storage="memory").started() as node:
        here = ("--config", node.config)
        added = said_here("token", "add", "boss", "--admin", "--write", "a*", *here)
        assert (added.returncode, len(added.stdout.split())) == (0, 1), added.stderr
        assert "admin, write 'a*'" in said_here("token", "list", *here).stdout
        assert said_here("token", "remove", "boss", "--admin", *here).returncode == 0
        assert said_here("token", "remove", "boss", "--read", "", *here).returncode == ExitCode.CONFIGURATION
        assert [said_here("token", "can", "boss", "write", key, *here).returncode for key in "ab"] == [0, 1]
    stopped = said_here("token", "list", *here)
    assert (stopped.returncode, "no node runs" in stopped.stderr) == (ExitCode.NOT_APPLIED, True)


def test_team_token_grants_only_the_teams_keys_and_locks(cluster: Cluster) -> None:
    """Elections and semaphores are included, similar team names are not, and `remove --team` revokes all."""
    cluster.add("ci", "--team", "red")
    with Client(cluster.url, token_file=str(cluster.folder / "ci")) as db:
        db.put("red/a", "1")
        with db.lock("red/a/b"), db.elect("red/leader", "me"), db.semaphore("red/pool", 2):
            assert len(cluster.run("ls", "--json")[1].splitlines()) == 4
        for refused in (lambda: db.put("reddish/a", "1"), db.lock("reddish/a").acquire):
            with pytest.raises(Forbidden):
                refused()
    assert cluster.run("token", "remove", "ci", "--team", "red") == (0, "removed from ci\n", "")
    assert json.loads(cluster.run("token", "list", "--json")[1])[0]["write"] == []


@pytest.mark.parametrize(
    "options",
    [
        *(("--team", team) for team in ("", "locks", "a/b", "a*")),
        *(("--expires", span) for span in ("", "90", "0d", "-1d", "3 months", "101y", "9" * 400 + "d")),
        ("--expires", "1d", "--no-token"),
    ],
    ids=lambda options: " ".join(options)[:30],
)
def test_invalid_team_or_duration_creates_no_user(cluster: Cluster, options: tuple[str, ...]) -> None:
    """An empty variable gives neither all keys nor a token that lasts for ever."""
    assert cluster.run("token", "add", "ci", *options)[:2] == (ExitCode.CONFIGURATION, "")
    assert cluster.run("token", "list", "--json")[1] == "[]\n"


@pytest.mark.parametrize(
    ("rule", "meant"),
    [
        ("green/", "'green/*'"),
        ("green/.*", "'green/*'"),
        ("locks/", "'locks/*'"),
        ("locks/red/*", "'locks/red%2F*'"),
        ("locks/red%2f*", "'locks/red%2F*'"),
        ("locks/100%*", "'locks/100%25*'"),
        ("elections/red/job*", "'elections/red%2Fjob*'"),
        ("semaphores/red/pool/*", "'semaphores/red%2Fpool/*'"),
        ("locks/nightly", "'locks/nightly/*'"),
        (" green/*", "spaces"),
    ],
)
def test_misleading_permission_rule_causes_a_warning(rule: str, meant: str) -> None:
    """The warning names the rule that was probably meant."""
    assert meant in warning_for(rule)


def test_token_add_prints_only_the_token_to_stdout_despite_warnings(cluster: Cluster) -> None:
    """The rule is added as it was given, and rules that mean what they say get no warning."""
    fine = ["*", "motd", "app*", "app/*", "locks/*", "locks/red-*", "locks/red%2Fjob/*", *team_rules(["red"])]
    status, token, said = cluster.run("token", "add", "ci", "--read=green/", *(f"--write={rule}" for rule in fine))
    assert (status, len(token.split()), said.count("warning: ")) == (0, 1, 1)
    assert cluster.run("token", "can", "ci", "read", "green/")[0] == 0


def test_token_expiry_is_shown_consistently(cluster: Cluster) -> None:
    """The command, the list and the token itself name the same moment."""
    _status, token, said = cluster.run("token", "add", "ci", "--expires", "90d")
    (listed,) = json.loads(cluster.run("token", "list", "--json")[1])[0]["tokens"]
    assert listed["expires"] - listed["created"] == 90 * 86_400
    end = datetime.fromtimestamp(listed["expires"], timezone.utc)
    assert token.endswith(f"_{end:%Y%m%dT%H%M%SZ}\n")
    assert all(f"until {end:%Y-%m-%d %H:%M:%S} UTC" in text for text in (said, cluster.run("token", "list")[1]))


def test_backup_permission_allows_backups_but_no_reads(cluster: Cluster, tmp_path: Path) -> None:
    """It is given, shown and taken like the others, and allows a backup but no read."""
    backup = "backup", str(tmp_path / "file"), "--force"
    cluster.add("archive", "--metrics")
    assert "raftkv token add archive --backup --no-token" in cluster.run(*backup, caller="archive")[2]
    assert cluster.run("token", "add", "archive", "--backup", "--no-token")[0] == 0
    assert re.search(r"^archive +metrics, backup ", cluster.run("token", "list")[1], re.MULTILINE)
    assert cluster.run("token", "can", "archive", "backup")[:2] == (0, "yes\n")
    assert cluster.run(*backup, caller="archive")[0] == 0
    assert cluster.run("get", "a", caller="archive")[0] == ExitCode.CONFIGURATION
    assert cluster.run("token", "remove", "archive", "--backup")[:2] == (0, "removed from archive\n")
    assert cluster.run(*backup, caller="archive")[0] == ExitCode.CONFIGURATION
    assert "archive has no permission backup" in cluster.run("token", "remove", "archive", "--backup")[2]


@pytest.mark.parametrize(
    ("options", "left"),
    [(["--issuer=ci"], ["03"]), (["--person=ada l"], ["02"]), (["--issuer=ci", "--person=ada l"], ["02", "03"])],
)
def test_token_revoke_removes_only_the_tokens_of_the_given_issuer_or_person(
    cluster: Cluster, options: list[str], left: list[str]
) -> None:
    """One command covers all names and leaves other tokens. An empty or unknown choice removes nothing."""
    own = cluster.add("c")
    origins = [("a", "ci", "ada l"), ("b", "ci", "bo"), ("b", "sso", "ada l")]
    for number, (name, issuer, person) in enumerate(origins, 1):
        token = {"digest": bytes([number]) * 32, "now_s": 1, "expires_s": 1 << 33, "issuer": issuer, "person": person}
        cluster.served.call(partial(cluster.served.store.apply, commands.name_add_exchanged(name, **token)))
    assert "issuer ci, person 'ada l'" in cluster.run("token", "list")[1]
    assert cluster.run("token", "revoke")[0] == cluster.run("token", "revoke", "--issuer=ci", "--person=")[0] == 2
    assert "no such token" in cluster.run("token", "revoke", "--person=ad")[2]
    assert cluster.run("token", "revoke", *options)[0] == 0
    names = json.loads(cluster.run("token", "list", "--json")[1])
    assert [token["id"] for name in names for token in name["tokens"]] == [*(4 * each for each in left), own]
