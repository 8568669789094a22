"""Commands for one key that also look at many: `get --prefix`, `history --prefix` and `delete --dry-run`."""

from __future__ import annotations

import json
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import Run
from raftkv_client import Client, transactions
from raftkv_client.steps import bulk
from raftkv_core.errors import Refused


@pytest.fixture(autouse=True)
def _keys(db: Client) -> None:
    db.put_many({"app": "0", "app/a": "1\n", "b": "2"})
    db.put("app", "3")


def test_get_prints_all_keys_with_a_prefix(run: Run) -> None:
    """The option may stand on either side, and finding nothing is an error, as for one key."""
    assert run("get", "--prefix", "app").stdout == b"app\t3\napp/a\t1\\n\n"
    older = run("get", "app", "--prefix", "--revision", "1", "--json").stdout
    assert [json.loads(line)["value"] for line in older.splitlines()] == ["0", "1\n"]
    assert run("get", "--prefix", "c").returncode == 1


@pytest.mark.parametrize(("prefix", "keys"), [("app", ["app", "app/a", "app"]), ("", ["app", "b", "app/a", "app"])])
def test_history_lists_the_changes_of_a_prefix(run: Run, prefix: str, keys: list[str]) -> None:
    """The newest come first, also if the prefix is itself a key."""
    lines = run("history", "--prefix", prefix, "--json").stdout.splitlines()
    assert [json.loads(line)["key"] for line in lines] == keys


@pytest.mark.parametrize("limit", [1, 2, 3, 4, 5, 99])
def test_limited_history_is_the_start_of_the_whole_history(run: Run, db: Client, limit: int) -> None:
    """The limit may fall inside a transaction, and other keys may have changed since."""
    db.put_many({"app/b": "", "app/c": ""})
    for _ in range(5):
        db.put("other", "")
    whole = run("history", "--prefix", "app", "--json").stdout.splitlines()
    assert run("history", "--prefix", "app", "--json", "--limit", str(limit)).stdout.splitlines() == whole[:limit]


def test_limited_history_does_not_read_older_changes(run: Run, served: Any) -> None:
    """The newest revision has the only change that is wanted."""
    served.store.asked.clear()
    run("history", "--prefix", "app", "--limit", "1")
    assert min(options["after"] for what, options in served.store.asked if what == "changes") == 1


def test_a_dry_run_of_delete_lists_keys_and_removes_none(run: Run, db: Client) -> None:
    """It works for a prefix, all keys and one key, whose condition it checks."""
    lines = run("delete", "--prefix", "app", "--dry-run").stdout.decode().splitlines()
    assert lines == ["- app", "- app/a", "2 keys would be removed; dry run, nothing was changed"]
    assert json.loads(run("delete", "--all", "--dry-run", "--json").stdout)["deleted"] == 3
    assert run("delete", "b", "--dry-run").stdout.startswith(b"- b\n1 key ")
    assert run("delete", "c", "--dry-run").stdout.startswith(b"0 keys ")
    assert run("delete", "app", "--dry-run", "--if-revision", "1").returncode == 1
    assert db.range().revision == 2


@pytest.mark.parametrize(("refused", "exit_code", "left"), [("app", 1, ["app", "app/a"]), ("app/a", 5, ["app/a"])])
def test_exit_code_of_a_refused_delete_shows_whether_keys_were_removed(
    run: Run, db: Client, served: Any, monkeypatch: pytest.MonkeyPatch, refused: str, exit_code: int, left: list[str]
) -> None:
    delete = transactions.delete

    def delete_until_sealed(key: str) -> Any:
        if key == refused:
            served.store.error = Refused("sealed", code="sealed")
        return delete(key)

    monkeypatch.setattr(bulk, "PART", 1)
    monkeypatch.setattr(transactions, "delete", delete_until_sealed)
    assert run("delete", "--prefix", "app").returncode == exit_code
    served.store.error = None
    assert [entry.key for entry in db.range("app")] == left
