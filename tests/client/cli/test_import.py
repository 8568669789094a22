"""`raftkv import` and `export` with files from elsewhere: what they write, show and leave alone."""

from __future__ import annotations

import json
import subprocess
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import Run
from raftkv_client import Client
from raftkv_client.cli.confirm_changes import Difference, print_differences
from raftkv_client.cli.formats import limits as import_limits
from raftkv_client.cli.keyspace import syncing
from raftkv_client.transactions import get
from raftkv_core import limits
from raftkv_core.errors import InvalidRequest
from raftkv_server.cli import main
from raftkv_server.cli.errors import ExitCode
from raftkv_testing.deployment import wait_for
from tests.client.cli.contents import stored
from tests.support.real_etcd import real_etcd

PRUNE = ("import", "--prefix", "app/", "--prune")


def variables(count: int) -> bytes:
    return b"".join(b"K%04d=1\n" % number for number in range(count))


def test_import_writes_only_changed_keys(run: Run, db: Client) -> None:
    """A file is one revision, a second import is none, and a changed key keeps its content type."""
    db.put("app/a", "0", content_type="text/plain")
    db.put("app/b", "2")
    arguments = ("import", "--prefix", "app/")
    assert run(*arguments, stdin=b"a=1\nb=2\nc=3").stdout == b"1 added, 1 changed, 1 unchanged, revision 3\n"
    assert run(*arguments, stdin=b"a=1\nb=2\nc=3").stdout == b"0 added, 0 changed, 3 unchanged, revision 3\n"
    found = [(entry.key, entry.text, entry.revision, entry.content_type) for entry in db.range()]
    assert found == [("app/a", "1", 3, "text/plain"), ("app/b", "2", 2, ""), ("app/c", "3", 3, "")]


def test_ndjson_import_skips_unchanged_keys(run: Run, db: Client) -> None:
    """A content type, a lease and an earlier line for the same key are differences, and a dry run agrees."""
    db.put_many({"same": "1", "value": "0", "twice": "1"})
    db.put("type", "1", content_type="text/plain")
    db.put("lease", "1", ttl=600)
    file = b"".join(b'{"key":"%b","value":"1"}\n' % key for key in (b"same", b"value", b"type", b"lease", b"twice"))
    assert b"3 changed, 2 unchanged" in run("import", "--dry-run", stdin=file).stdout
    result = run("import", stdin=b'{"key":"twice","value":"2"}\n' + file)
    assert result.stdout == b"5 keys written, 1 unchanged, revision 4\n"
    found = {(entry.value, entry.content_type, entry.lease) for entry in db.range()}
    assert (found, db.txn(then=[get("same")]).results[0][0].revision) == ({(b"1", "", None)}, 1)
    assert json.loads(run("import", "--json", stdin=file).stdout) == {"revision": 4, "written": 0, "unchanged": 5}
    assert b"5 unchanged" in run("import", stdin=file.replace(b"\n", b"\r")).stdout


def test_ndjson_import_is_one_transaction_if_it_fits(run: Run) -> None:
    """More lines are written in small parts, which delay other clients less."""
    for count, revision in ((1_024, 1), (1_025, 6)):
        file = b"".join(b'{"key":"k%d","value":"%d"}\n' % (number, count) for number in range(count))
        assert run("import", stdin=file).stdout.decode() == f"{count:,} keys written, revision {revision}\n"


@pytest.mark.parametrize("options", [(), ("--prefix", "")])
def test_keys_that_look_like_base64_are_not_decoded(run: Run, db: Client, options: tuple[str, ...]) -> None:
    """An export is never in doubt. Other lines may be etcd's, so they get a warning unless --format decides."""
    keys = {b64encode(b"user-%04d" % number).decode(): b"\xff" for number in range(21)}
    db.put_many(keys)
    exported = run("export").stdout
    db.delete_range(start="")
    result = run("import", *options, stdin=exported)
    assert (result.returncode, result.stderr, stored(db)) == (0, b"", keys)
    line = b'{"key":"ZGIvcG9ydA==","value":"true"}\n'
    assert b"--format etcd" in run("import", *options, stdin=line).stderr
    assert stored(db) == {**keys, "ZGIvcG9ydA==": b"true"}
    assert run("import", *options, "--format", "ndjson", stdin=line).stderr == b""


def test_prune_dry_run_lists_the_changes_of_the_real_run(run: Run, db: Client) -> None:
    """Keys outside the prefix and keys with a lease stay, even if the file names them."""
    db.put_many({"app/a": "0", "app/old": "\x1b", "apple": "1"})
    for key in ("app/alive", "app/held"):
        db.put(key, "1", ttl=600)
    before, file = stored(db), b"a=1\nb=2\nheld=2\n"
    shown = run(*PRUNE, "--dry-run", stdin=file)
    assert shown.stdout.decode().splitlines() == [
        "~ app/a: 0 -> 1",
        "+ app/b: 2",
        "- app/old: (1 bytes)",
        "1 added, 1 changed, 1 removed, 0 unchanged; dry run, nothing was written",
    ]
    assert b"left alone: 2" in shown.stderr
    differences = json.loads(run(*PRUNE, "--dry-run", "--json", stdin=file).stdout)["differences"]
    assert differences[0] == {"key": "app/a", "before": "0", "after": "1"}
    unasked = run(*PRUNE, stdin=file)
    assert (unasked.returncode, b"Pass --yes" in unasked.stderr) == (ExitCode.CONFIGURATION, True)
    assert stored(db) == before
    assert run(*PRUNE, "--yes", stdin=file).stdout == b"1 added, 1 changed, 1 removed, 0 unchanged, revision 4\n"
    assert stored(db) == {"app/a": b"1", "app/alive": b"1", "app/b": b"2", "app/held": b"1", "apple": b"1"}


@pytest.mark.parametrize(
    ("words", "file", "message"),
    [
        (("import",), b"", "empty"),
        (("import",), b'{"key":"a","secret":"b"}', "read as ndjson; --format"),
        (("import", "--prune"), b"a=1\n", "needs --prefix"),
        (("import", "--prefix", "app"), b"a=1\n", "as in 'app/'"),
        (("import",), b"a=1\nb=2\na=3\n", "line 3: 'a' already has another value on line 1"),
        (("import",), b"key,value\na,1\n,2\n", "line 3: the file has a value with an empty key"),
        (("import",), variables(2_000) + b"z" * 4_097 + b"=1", "line 2001: the key"),
        (PRUNE, b"{}", "no keys"),
        (PRUNE, b'{"end":true,"rows":0}', "no keys"),
        (PRUNE, b"a: 1\nb: 12", "may be truncated"),
        (PRUNE, b'{"key":"app/a","value":"1"}\n', "no end line"),
        (PRUNE, b'{"key":"app/a","value":"1"}\n{"end":true,"rows":2}\n', "counts 2 keys"),
        (PRUNE, b"key,value\napp/a,1\nb,2\n", "line 3: some keys begin with 'app/'"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_invalid_file_is_rejected_without_writes(run: Run, db: Client, words: Any, file: bytes, message: str) -> None:
    """The whole file is validated before the first write."""
    db.put("app/old", "1")
    result = run(*words, "--yes", stdin=file)
    assert (result.returncode, stored(db)) == (ExitCode.CONFIGURATION, {"app/old": b"1"})
    assert message in result.stderr.decode()


@pytest.mark.parametrize("file", [b"", b"\n", b"# nothing yet\n", b"{}"])
def test_empty_file_requires_the_allow_empty_option(run: Run, db: Client, file: bytes) -> None:
    """The refusal names the option. With it nothing is written, and only --prune removes keys."""
    db.put("app/old", "1")
    assert b"--allow-empty" in run("import", stdin=file).stderr
    assert json.loads(run("import", "--allow-empty", "--json", stdin=file).stdout)["written"] == 0
    assert stored(db) == {"app/old": b"1"}
    assert (run(*PRUNE, "--allow-empty", "--yes", stdin=file).returncode, stored(db)) == (0, {})


def test_typed_import_round_trips_through_view_and_export(run: Run, db: Client) -> None:
    """A view that decodes JSON sees what the file has, and the export is the same document."""
    flags = {"on": True, "banner": "Summer sale", "version": "1.10", "shops": [1, "2"], "limit": None}
    run("import", "--typed", "--prefix", "flags/", stdin=json.dumps(flags).encode())
    with db.view("flags/", decode=json.loads, interval=0.05) as view:
        assert view == flags
    assert {entry.content_type for entry in db.range()} == {"application/json"}
    assert json.loads(run("export", "flags/", "--typed").stdout) == flags
    assert b"has no types" in run("export", "--typed", "--format", "env").stderr
    assert b"has no types" in run("import", "--typed", stdin=b'{"key":"a","value":"1"}\n').stderr


def test_one_line_json_file_with_a_field_named_key_is_not_mistaken_for_ndjson(
    run: Run, db: Client, tmp_path: Path
) -> None:
    """Settings on one line are none, whatever their names, and the node reads joined files."""
    (tmp_path / "a.json").write_text('{"key":"abc","region":"eu"}\n')
    run("import", str(tmp_path / "a.json"))
    run("import", stdin='\ufeff{"key":"a","value":"1"}\n\ufeff{"key":"b","value":"2"}\n'.encode())
    assert stored(db) == {"a": b"1", "b": b"2", "key": b"abc", "region": b"eu"}


def test_env_export_warns_of_variable_expansion(run: Run, db: Client) -> None:
    """No quotes keep python-dotenv from replacing a variable."""
    db.put_many({"a/PASSWORD": "pa${ss}word", "b/PRICE": "$5"})
    assert b"interpolate=False; that changes the value of 'PASSWORD'" in run("export", "a/", "--format", "env").stderr
    assert run("export", "b/", "--format", "env").stderr == b""


@pytest.mark.parametrize(
    ("answer", "meanwhile", "left"), [("y", "other", "app/a"), ("", "other", "app/old"), ("y", "app/old", "app/old")]
)
def test_prune_needs_confirmation_and_removes_only_previewed_keys(
    served: Any, db: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, meanwhile: str, left: str
) -> None:
    """It needs a yes, and fails if one of its keys changes while the user reads."""

    def readline() -> str:
        db.put(meanwhile, "2")
        return f"{answer}\n"

    db.put("app/old", "1")
    (tmp_path / ".env").write_text("a=1\n")
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=None, isatty=lambda: True, readline=readline))
    code = main([*PRUNE, str(tmp_path / ".env"), "--url", f"http://127.0.0.1:{served.port}"])
    assert (code, [entry.key for entry in db.range("app/")]) == (int(left == "app/old"), [left])


def test_import_is_one_transaction_if_it_fits(run: Run) -> None:
    """Beyond the store's limit, the import says that it writes in parts."""
    for name in ("LONG_KEY_BYTES_MAX", "LARGE_VALUE_BYTES_MAX"):
        assert getattr(import_limits, name) == getattr(limits, name)
    for name in ("TXN_OPERATIONS_MAX", "COMMAND_BYTES_MAX"):
        assert getattr(syncing, name) == getattr(limits, name)
    assert run(*PRUNE, "--yes", stdin=variables(1_024)).stdout.endswith(b" unchanged, revision 1\n")
    larger = run("import", stdin=variables(1_025))
    assert larger.stdout == b"1,025 added, 0 changed, 0 unchanged in 5 transactions, revision 6\n"
    assert b"in parts" in larger.stderr


def test_partly_failed_import_reports_how_many_changes_were_written(
    run: Run, db: Client, served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store with lower limits gets smaller parts; removals come last, and a second run does the rest."""
    db.put("app/A", "1")
    propose: Callable[..., Any] = served.store.propose
    errors = [InvalidRequest("large", code="command_too_large"), None, InvalidRequest("refused")]

    async def failing(*arguments: Any, **options: Any) -> Any:
        if errors and (error := errors.pop(0)):
            raise error
        return await propose(*arguments, **options)

    monkeypatch.setattr(served.store, "propose", failing)
    result = run(*PRUNE, "--yes", stdin=variables(3))
    assert (result.returncode, b"2 of 4 changes were written" in result.stderr) == (ExitCode.ERROR, True)
    assert list(stored(db)) == ["app/A", "app/K0000", "app/K0001"]
    assert run(*PRUNE, "--yes", stdin=variables(3)).stdout.startswith(b"1 added, 0 changed, 1 removed, 2 unchanged")


@pytest.mark.parametrize(
    "chosen",
    [
        "ndjson",
        "yaml",
        "csv",
        *(pytest.param(name, marks=pytest.mark.long) for name in ("env", "json", "toml", "tsv", "consul", "etcd")),
    ],
)
def test_importing_an_export_with_prune_restores_the_prefix(run: Run, db: Client, chosen: str) -> None:
    """The same prefix on both sides gives the same keys, and a key with a lease never becomes a lasting one."""
    keys = {"app/a": b"=1.10 \r\n", "app/b": "'é'".encode()}
    db.put_many(keys)
    db.put("app/alive", "1", ttl=600)
    exported = run("export", "app/", "--format", chosen)
    assert (b"left out: 1" in exported.stderr) == (chosen != "ndjson")
    db.delete_range("app/")
    db.put("app/old", "1")
    assert run(*PRUNE, "--yes", "--format", chosen, stdin=exported.stdout).returncode == 0
    assert stored(db) == keys


@pytest.mark.parametrize("chosen", ["ndjson", "json"])
def test_export_reads_an_older_revision_or_time(
    run: Run, db: Client, monkeypatch: pytest.MonkeyPatch, chosen: str
) -> None:
    """A revision or a time chooses it. The time's revision is shown, but not in the file."""
    old = db.put("a", "old")
    db.put("a", "new")
    monkeypatch.setattr(Client, "revision_at", lambda _client, _time: old)
    by_time = run("export", "--format", chosen, "--at", "1 min ago")
    assert by_time.stdout == run("export", "--format", chosen, "--revision", str(old)).stdout
    assert (b'"old"' in by_time.stdout, by_time.stderr.endswith(b" is revision 1\n")) == (True, True)


def test_failed_export_prints_no_partial_output(run: Run, db: Client) -> None:
    """The error has the whole key, and a format that holds it."""
    db.put_many({"app/a": "1", "app/b": b"\xff"})
    result = run("export", "app/", "--format", "yaml")
    assert (result.returncode, result.stdout) == (ExitCode.CONFIGURATION, b"")
    assert b"'app/b' cannot be written as yaml" in result.stderr
    assert b"--format ndjson" in result.stderr


def test_diff_of_long_values_shows_the_differing_part(capsys: pytest.CaptureFixture[str]) -> None:
    """A difference takes one line, and cannot steer a terminal."""
    print_differences([Difference(b"a\n\xff", b"x" * 99 + b"1", b"x" * 99 + b"2\n")])
    assert capsys.readouterr().out == f"~ a\\n\\xff: ...{'x' * 20}1 -> ...{'x' * 20}2\\n\n"


@pytest.mark.long
@pytest.mark.needs("etcd", "etcdctl")
def test_documented_recipe_copies_keys_from_a_live_etcd(run: Run, db: Client, tmp_path: Path) -> None:
    """The manual's recipe copies every key exactly, except those with a lease; a snapshot is named as one."""
    recipe = "etcdctl --command-timeout 10m get '' --prefix -w json > etcd.json"
    assert f"$ {recipe}\n" in (Path(__file__).parents[3] / "docs/use/import-export.md").read_text("utf-8")

    def shell(line: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        script = f"export ETCDCTL_API=3 ETCDCTL_ENDPOINTS={url}; {line}"
        return subprocess.run(["sh", "-ec", script], cwd=tmp_path, capture_output=True, text=True, check=check)

    with real_etcd(tmp_path / "etcd") as url:
        wait_for(lambda: shell("etcdctl put /app/colour blue", check=False).returncode == 0, "etcd")
        shell(r"""etcdctl put empty ''; printf '\377\000' | etcdctl put "$(printf '\376')" """)
        shell(f"etcdctl put alive 1 --lease {shell('etcdctl lease grant 600').stdout.split()[1]}")
        shell(f"{recipe}; etcdctl snapshot save snapshot.db")
    assert run("import", str(tmp_path / "etcd.json")).stdout == b"3 added, 0 changed, 0 unchanged, revision 1\n"
    assert stored(db) == {"/app/colour": b"blue", "empty": b"", "\udcfe": b"\xff\0"}
    assert b"it is an etcd snapshot" in run("import", str(tmp_path / "snapshot.db")).stderr


@pytest.mark.parametrize("kind", ["ndjson", "csv"])
def test_prune_is_refused_if_the_keys_keep_their_folder(run: Run, db: Client, kind: str) -> None:
    """Nothing is removed. The format that the error recommends copies the folder."""
    db.put_many({"staging/db/port": "1", "prod/old": "2"})
    words = ("import", "--prefix", "prod/", "--prune", "--yes")
    refused = run(*words, stdin=run("export", "staging/", "--format", kind).stdout)
    assert (refused.returncode, b"--format json" in refused.stderr) == (ExitCode.CONFIGURATION, True)
    assert [entry.key for entry in db.range("prod/")] == ["prod/old"]

    run(*words, stdin=run("export", "staging/", "--format", "json").stdout)
    assert [entry.key for entry in db.range("prod/")] == ["prod/db/port"]


def test_import_without_prune_warns_if_the_keys_keep_their_folder(run: Run, db: Client) -> None:
    """The keys are added below the prefix."""
    db.put("staging/port", "1")
    result = run("import", "--prefix", "prod/", stdin=run("export", "staging/").stdout)
    assert b"'staging/port' becomes 'prod/staging/port'" in result.stderr
    assert db.get("prod/staging/port").text == "1"


@pytest.mark.parametrize("plain", [b'{"banner": "Sale", "size": 6}', b"key,value\nbanner,Sale\nsize,6\n"])
def test_plain_import_does_not_store_text_as_json(run: Run, db: Client, plain: bytes) -> None:
    """The whole file is refused. A value that is still JSON, or that brings its own content type, is accepted."""
    run("import", "--typed", stdin=b'{"banner": "Sale", "size": 5}')
    refused = run("import", stdin=plain)
    assert (refused.returncode, b"--typed" in refused.stderr) == (ExitCode.CONFIGURATION, True)
    assert stored(db) == {"banner": b'"Sale"', "size": b"5"}

    run("import", stdin=b"size=7\n")
    run("import", "--prefix", "", stdin=b'{"key": "banner", "value": "Sale"}\n')
    assert stored(db) == {"banner": b"Sale", "size": b"7"}


@pytest.mark.parametrize(("old", "new"), [("png", "image/png"), ("image/png", "png")])
def test_typed_import_does_not_mix_the_layouts_of_a_mapping(run: Run, old: str, new: str) -> None:
    """If a mapping gains or loses a name with a slash, its old keys must be pruned."""
    words = ("import", "--typed", "--prefix", "app/")
    run(*words, stdin=json.dumps({"limits": {old: 1, "csv": 1}}).encode())
    document = {"limits": {new: 2, "csv": 2}}
    refused = run(*words, stdin=json.dumps(document).encode())
    assert (refused.returncode, b"'app/limits'" in refused.stderr) == (ExitCode.CONFIGURATION, True)

    run(*words, "--prune", "--yes", stdin=json.dumps(document).encode())
    assert run(*words, stdin=json.dumps(document).encode()).returncode == 0
    assert json.loads(run("export", "app/", "--typed").stdout) == document


def test_encoding_option_applies_to_ndjson(run: Run, db: Client) -> None:
    """A streamed file that is not UTF-8 gets the advice to pass the option."""
    data = '{"key":"a","value":"1"}\n{"key":"city","value":"München"}\n'.encode("iso-8859-1")
    refused = run("import", stdin=data).stderr
    assert (b"line 2" in refused, b"--encoding" in refused) == (True, True)
    run("import", "--encoding", "iso-8859-1", stdin=data)
    assert db.get("city").text == "München"


@pytest.mark.parametrize("name", ["pool-size", "pool.size", "pool_size"])
def test_env_export_warns_of_names_that_a_shell_cannot_set(run: Run, db: Client, name: str) -> None:
    """The name is still written, as python-dotenv reads it."""
    db.put(f"my-app/{name}", "5")
    result = run("export", "my-app/", "--format", "env")
    assert (result.stdout.decode(), b"a shell cannot set" in result.stderr) == (f"{name}=5\n", name != "pool_size")


def test_format_properties_is_offered_only_for_import(run: Run, db: Client) -> None:
    """Piped properties get Java's values below the prefix, and an export lists its other choices."""
    run("import", "--format", "properties", "--prefix", "app/", stdin="name=M\\u00fcller ä\n".encode())
    assert db.get("app/name").text == "Müller ä"
    refused = run("export", "--format", "properties")
    assert refused.returncode == ExitCode.CONFIGURATION
    assert b"is not one of" in refused.stderr
