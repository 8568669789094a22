"""`raftkv cp` and `mv`: what they write, what they refuse, and how they go on after a failure."""

from __future__ import annotations

import json
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import Run
from raftkv_client import Client
from raftkv_client.cli.keyspace import syncing
from raftkv_core.limits import LARGE_VALUE_BYTES_MAX
from tests.client.cli.contents import stored


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("cp", "a/x", "y"), "a/x a/y/z ab y"),
        (("mv", "a/x", "b/"), "a/y/z ab b/x"),
        (("mv", "ab", "abc"), "a/x a/y/z abc"),
        (("cp", "a/", "b/"), "a/x a/y/z ab b/x b/y/z"),
        (("mv", "a/", "b/c/"), "ab b/c/x b/c/y/z"),
        (("mv", "--prefix", "a", "b"), "b/x b/y/z bb"),
    ],
)
def test_keys_are_copied_or_moved_in_one_revision(
    run: Run, db: Client, words: tuple[str, ...], expected: str
) -> None:
    """It takes one revision, and values keep their bytes and content types."""
    for key in ("a/x", "a/y/z", "ab"):
        db.put(key, b"\xff\0", content_type="image/png")
    assert run(*words).stdout.endswith(b", revision 4\n")
    assert " ".join(stored(db)) == expected
    assert {(entry.value, entry.content_type) for entry in db.range()} == {(b"\xff\0", "image/png")}


@pytest.mark.parametrize("command", ["cp", "mv"])
@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (("a/", "b/"), 1, "'b/2' has another value, so nothing was changed. Pass --overwrite"),
        (("a/", "a/b/"), 2, "overlap"),
        (("a/b/", "a/"), 2, "overlap"),
        (("a/1", "a/"), 2, "overlap"),
        (("a/", "c"), 2, "the destination must be too: 'c/'"),
        (("", "c/"), 2, "empty"),
        (("a", "c"), 1, "for a prefix, end both names with /"),
        (("c/", "d/"), 1, "no key begins with 'c/'"),
        (("a/", "x" * 4_095 + "/"), 2, "shorter destination"),
        (("leased/", "c/"), 1, "'leased/2' has a lease"),
        (("a/", "leased/", "--overwrite"), 1, "'leased/2' has a lease"),
    ],
    ids=lambda each: each[:20] if isinstance(each, str) else "",
)
def test_refused_copy_changes_nothing(
    run: Run, db: Client, command: str, words: Any, code: int, message: str
) -> None:
    """All keys are checked before the first is written."""
    db.put_many({"a/1": "1", "a/2": "2", "b/2": "other"})
    revision = db.put("leased/2", "2", ttl=600)
    result = run(command, *words)
    assert (result.returncode, message in result.stderr.decode(), db.range().revision) == (code, True, revision)


def test_dry_run_lists_the_keys_that_would_be_overwritten(run: Run, db: Client) -> None:
    """A copy that is there already needs no --overwrite, and is not written again."""
    db.put_many({"a/1": "1", "b/1": "0"})
    assert run("mv", "a/", "b/", "--overwrite", "--dry-run").stdout.decode().splitlines() == [
        "~ b/1: 0 -> 1",
        "- a/1: 1",
        "1 key would be moved; dry run, nothing was written",
    ]
    assert run("cp", "a/", "b/", "--overwrite").stdout == b"1 key copied, revision 2\n"
    again = json.loads(run("cp", "a/", "b/", "--json").stdout)
    assert again == {"copied": 0, "unchanged": 1, "revision": 2, "transactions": 0}
    assert (run("mv", "a/", "b/").returncode, stored(db)) == (0, {"b/1": b"1"})


@pytest.mark.parametrize(
    ("meanwhile", "left"),
    [("a/1", {"a/1": b"new"}), ("b/1", {"a/1": b"1", "b/1": b"new"}), ("a/2", {"a/2": b"new", "b/1": b"1"})],
)
def test_mv_does_not_lose_a_concurrent_write(
    run: Run, db: Client, monkeypatch: pytest.MonkeyPatch, meanwhile: str, left: dict[str, bytes]
) -> None:
    """Another client writes between the reading and the move, which then does not claim to be done."""
    apply = syncing.apply

    def late(*arguments: Any, **options: Any) -> tuple[int, int]:
        db.put(meanwhile, "new")
        return apply(*arguments, **options)

    db.put("a/1", "1")
    monkeypatch.setattr(syncing, "apply", late)
    result = run("mv", "a/", "b/", "--overwrite")
    assert (result.returncode, b"the command again" in result.stderr, stored(db)) == (1, True, left)


@pytest.mark.long
def test_interrupted_move_can_be_repeated(run: Run, db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a failure between parts, each key is in exactly one place."""
    txn = Client.txn

    def disturbed(client: Client, when: Any = (), *arguments: Any, **options: Any) -> Any:
        if when and not db.get("a/000"):
            db.put("a/200", "new")
        return txn(client, when, *arguments, **options)

    names = [f"{number:03d}" for number in range(700)]
    db.put_many({f"a/{name}": "1" for name in names})
    with monkeypatch.context() as patch:
        patch.setattr(Client, "txn", disturbed)
        failed = run("mv", "a/", "b/")
    assert (b"several transactions" in failed.stderr, b"128 of 700" in failed.stderr) == (True, True)
    assert sorted(key[2:] for key in stored(db)) == names
    assert run("mv", "a/", "b/").stdout.startswith(b"572 keys moved in 5 transactions")
    assert stored(db) == {f"b/{name}": b"1" for name in names} | {"b/200": b"new"}


@pytest.mark.long
def test_mv_moves_values_of_the_maximum_size(run: Run, db: Client) -> None:
    """Each value of the maximum size needs its own transaction."""
    large = bytes(LARGE_VALUE_BYTES_MAX)
    db.put_many({"a/1": large, "a/2": large})
    assert b"in 2 transactions" in run("mv", "a/", "b/").stdout
    assert stored(db) == {"b/1": large, "b/2": large}
