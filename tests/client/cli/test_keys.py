"""`raftkv status`, `get`, `put`, `delete`, `ls`: what they print, and how they end."""

from __future__ import annotations

import io
import json
import math
import re
import socket
import ssl
import subprocess
import threading
import time
from codecs import BOM_UTF8
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from raftkv_transport_http_falcon.api.keyspace import export

from plugins.transport_http_falcon.tests.conftest import CERTIFICATE, Run, run_at
from raftkv_client import Client
from raftkv_client.cli.keyspace import ls as cli_ls
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Overloaded, Unavailable
from raftkv_server.cli import main
from raftkv_server.cli.errors import ExitCode
from raftkv_testing.deployment import wait_for
from tests.support.commands import RAFTKV, run_here


def test_put_and_delete_print_the_revision_and_get_prints_the_value(run: Run) -> None:
    """Each change prints its revision."""
    result = run("put", "greeting", "hello")
    assert (result.returncode, result.stdout) == (0, b"revision 1\n")
    assert run("get", "greeting", "--timeout", "inf").stdout == b"hello"
    assert run("delete", "greeting").stdout == b"removed, revision 2\n"
    assert run("delete", "greeting").stdout == b"nothing to remove, revision 2\n"


def test_every_command_supports_json_output(run: Run) -> None:
    """Every command that prints something can print JSON."""
    assert json.loads(run("put", "a", "1", "--json").stdout) == {"revision": 1}
    assert json.loads(run("get", "a", "--json").stdout) == {"key": "a", "value": "1", "mod_revision": 1}
    assert json.loads(run("incr", "a", "41", "--json").stdout) == {"value": 42}
    rows = [json.loads(line) for line in run("ls", "--json", "--values").stdout.splitlines()]
    assert [(row["key"], row["value"], row["version"]) for row in rows] == [("a", "42", 2)]
    assert json.loads(run("delete", "a", "--json").stdout) == {"deleted": 1, "revision": 3}
    assert json.loads(run("import", "--json", stdin=b'{"key":"b","value":""}').stdout) == {
        "written": 1,
        "revision": 4,
    }


@pytest.mark.parametrize("value", [b"5432", b"", b"\xff\n"])
def test_documented_recipe_restores_a_single_key(run: Run, value: bytes) -> None:
    """The manual's recipe restores value and content type, and leaves the keys that begin with its name alone."""
    run("put", "user/10", "yesterday")
    run("put", "user/1", "-", "--content-type", "x/y", stdin=value)
    run("put", "user/10", "today")
    run("delete", "user/1")
    imported = run("import", stdin=run("get", "user/1", "--revision", "2", "--json").stdout)
    assert (imported.returncode, imported.stderr) == (0, b"")
    assert [run("get", key).stdout for key in ("user/1", "user/10")] == [value, b"today"]
    assert json.loads(run("get", "user/1", "--json").stdout)["content_type"] == "x/y"


def test_counter_increments_and_decrements(run: Run) -> None:
    """A counter starts at 0 and goes up and down. Other values stay unchanged."""
    assert [run("incr", "n", *delta).stdout for delta in ((), ("41",), ("--", "-2"))] == [b"1\n", b"42\n", b"40\n"]
    run("put", "n", "many")
    assert run("incr", "n").returncode == ExitCode.ERROR


def test_txn_reads_a_transaction_from_a_file_or_stdin(run: Run, tmp_path: Path) -> None:
    """The exit code indicates whether the conditions held."""
    compare = {"key": "a", "target": "version", "operator": "=", "value": 0}
    (tmp_path / "txn").write_text(
        json.dumps({"compare": [compare], "then": [{"op": "put", "key": "a", "value": "1"}]})
    )
    first = run("txn", str(tmp_path / "txn"))
    assert (first.returncode, json.loads(first.stdout)["succeeded"]) == (0, True)
    again = run("txn", stdin=(tmp_path / "txn").read_bytes())
    assert (again.returncode, json.loads(again.stdout)["succeeded"]) == (1, False)
    assert run("txn", stdin=b"{").returncode == ExitCode.CONFIGURATION
    assert run("txn", str(tmp_path / "nothing")).returncode == ExitCode.CONFIGURATION


def test_put_with_ttl_attaches_a_lease(run: Run, served: Any) -> None:
    """`--ttl` gives the key its own lease."""
    run("put", "a", "1", "--ttl", "600")
    assert "lease" in served.get("/v1/kv?prefix=a").json()["rows"][0]


def test_ls_prints_keys_with_values(run: Run) -> None:
    """A tab separates key and value. Options that would make this ambiguous are refused."""
    run("put", "a", "one")
    run("put", "b", "two")
    assert run("ls", "--values").stdout == b"a\tone\nb\ttwo\n"
    assert run("ls", "--values", "--null").returncode == ExitCode.CONFIGURATION


def test_command_fails_over_to_the_next_url(served: Any) -> None:
    """The command tries each URL in turn. If all fail, the error names them."""
    there, away = f"http://127.0.0.1:{served.port}", "http://127.0.0.1:1"
    assert run_at(f"{away},{there}", "put", "a", "1").returncode == 0
    assert run_at(away, "get", "a", "--url", f"{there}, {away}").stdout == b"1"
    assert b"http://127.0.0.1:1 or http://127.0.0.1:2" in run_at(f"{away},http://127.0.0.1:2", "get", "a").stderr


def test_binary_keys_and_values_round_trip(run: Run, served: Any) -> None:
    """Keys and values of any bytes work in arguments, standard input and pipes."""
    key, value = b"\xff/ %\n", b"\x00\xff\r\n"
    assert run("put", key, "-", stdin=value).returncode == 0
    assert served.get("/v1/kv/%FF/%20%25%0A").body == value
    assert run("get", key).stdout == value
    assert run("ls", "--null").stdout == key + b"\0"
    assert run("put", "empty", "").returncode == 0
    assert run("get", "empty").stdout == b""


@pytest.mark.parametrize(
    ("words", "example"),
    [
        (("get", "a"), b"`raftkv ls --url http://127.0.0.1:8180`"),
        (("settings",), b"`raftkv settings --url http://127.0.0.1:6100`"),
        (("members", "transfer"), b"`raftkv members transfer --url http://127.0.0.1:6100`"),
    ],
)
def test_unresolvable_host_is_named_in_the_error(
    words: tuple[str, ...], example: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error is that of an unreachable node. Only a user who chose no address gets an example on this machine."""
    url = "http://node1..lan:8080"
    result = run_here(*words, environ={"RAFTKV_URL": url, "RAFTKV_MANAGEMENT_URL": url})
    assert result.returncode == ExitCode.NOT_APPLIED
    assert b"nothing answers at http://node1..lan:8080" in result.stderr
    assert b"127.0.0.1" not in result.stderr
    for default in ("DEFAULT_URL", "MANAGEMENT_URL"):
        monkeypatch.setattr(f"raftkv_client.cli.connection_options.{default}", url)
    assert example in run_here(*words, "--url", url, environ={}).stderr


@pytest.mark.parametrize(
    ("words", "environ", "is_new"),
    [
        (("put", "a", "1"), {}, True),
        (("settings",), {}, True),
        (("put", "a", "1", "--url", "http://127.0.0.1:1"), {}, False),
        (("settings",), {"RAFTKV_URL": "http://127.0.0.1:1"}, False),
    ],
)
def test_connection_error_suggests_raftkv_up_only_if_no_url_is_configured(
    words: tuple[str, ...], environ: dict[str, str], is_new: bool
) -> None:
    """A user who has set an address has a cluster, which may still be starting."""
    with mock.patch("socket.getaddrinfo", side_effect=ConnectionRefusedError):  # nothing goes to the default address
        said = run_here(*words, environ=environ).stderr
    assert (b"is starting" in said, b"`raftkv up`" in said) == (True, is_new)


def test_oversized_value_error_is_shown_during_the_upload(run: Run) -> None:
    """The refusal arrives while the value is still being sent, and is shown anyway."""
    for _ in range(5):
        result = run("put", "large", "-", stdin=b"v" * 10_000_000)
        assert (result.returncode, result.stdout) == (ExitCode.CONFIGURATION, b"")
        assert b"1572864" in result.stderr


def test_missing_key_exits_with_1(run: Run) -> None:
    """The exit code is 1, standard output is empty, and the error names the key."""
    result = run("get", "missing")
    assert (result.returncode, result.stdout) == (1, b"")
    assert result.stderr == b"raftkv: 'missing': the key does not exist\n"


def test_failed_condition_exits_with_1(run: Run) -> None:
    """`--create` and `--if-revision` are respected; a failed condition is exit code 1."""
    assert run("put", "a", "1", "--create").returncode == 0
    again = run("put", "a", "2", "--create")
    assert (again.returncode, again.stderr) == (1, b"raftkv: 'a': the key exists\n")
    assert run("put", "a", "2", "--if-revision", "1").returncode == 0
    assert run("delete", "a", "--if-revision", "1").returncode == 1
    assert run("get", "a").stdout == b"2"
    assert [run("put", "b", "1", "--if-revision", "0").returncode for _time in range(2)] == [0, 1]


def test_retry_with_an_idempotency_key_is_applied_once(run: Run) -> None:
    """A retry with the same `--idempotency-key` is applied once."""
    for _ in range(2):
        assert run("put", "a", "1", "--idempotency-key", "k").stdout == b"revision 1\n"


def test_put_stores_the_content_type(run: Run, served: Any) -> None:
    """HTTP returns the stored content type."""
    run("put", "a", "{}", "--content-type", "application/json")
    assert served.get("/v1/kv/a").headers["content-type"] == "application/json"


def test_get_accepts_revision_and_consistency_level_options(run: Run) -> None:
    """`--revision` and `--level` are passed on."""
    run("put", "a", "1")
    run("put", "a", "2")
    assert run("get", "a", "--revision", "1").stdout == b"1"
    assert run("get", "a", "--level", "stale").stdout == b"2"
    assert run("get", "a", "--level", "wishful").returncode == ExitCode.CONFIGURATION


@pytest.mark.long
def test_ls_lists_keys_in_order_across_pages(run: Run, served: Any) -> None:
    """Keys come in order, across pages, as of one revision, with a prefix and a limit."""
    served.call(lambda: served.store.set_up(**{f"k{number:04}": b"v" for number in range(2_100)}, other=b"x"))
    result = run("ls", "k")
    assert result.stdout.decode().split("\n") == [*(f"k{number:04}" for number in range(2_100)), ""]
    assert run("ls", "--limit", "2").stdout == b"k0000\nk0001\n"
    assert run("ls", "k", "--limit", "1500").stdout.count(b"\n") == 1_500
    assert run("ls", "--limit", "0").stdout == b"", "as in HTTP"
    assert run("ls", "nothing").stdout == b""


def test_ls_shows_folders(run: Run, served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys and folders are sorted together, across pages."""
    monkeypatch.setattr(cli_ls, "_PAGE_ROWS", 2)
    served.call(lambda: served.store.set_up(**{"a": b"", "b/1": b"", "b/2": b"", "c": b"", "d/1": b"", "e": b""}))
    assert run("ls", "--delimiter", "/").stdout == b"a\nb/\nc\nd/\ne\n"
    assert run("ls", "--delimiter", "/", "b/").stdout == b"b/1\nb/2\n"
    assert run("ls", "--delimiter", "/", "--limit", "3").stdout == b"a\nb/\nc\n"


def test_ls_continues_after_its_idle_connection_is_closed(
    serve: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The listing continues even if the node has closed the idle connection."""
    monkeypatch.setattr(cli_ls, "_PAGE_ROWS", 1)
    served = serve(keepalive_s=0.05)
    served.call(lambda: served.store.set_up(a=b"1", b=b"2", c=b"3"))
    write = cli_ls.write

    def slow(data: bytes) -> None:
        while served.connections():
            time.sleep(0.01)
        write(data)

    monkeypatch.setattr(cli_ls, "write", slow)
    assert run_at(f"http://127.0.0.1:{served.port}", "ls").stdout == b"a\nb\nc\n"


def test_unknown_command_error_suggests_the_equivalent_command(run: Run) -> None:
    """For `set`, the error suggests `put`, although `get` is spelt more alike."""
    for word, meant in ((b"set", b"put"), (b"rm", b"delete"), (b"list", b"ls")):
        assert run(
            word, "a", "1"
        ).stderr == b"raftkv: No such command '%b'. Did you mean '%b'? Try 'raftkv --help'.\n" % (
            word,
            meant,
        )


@pytest.mark.long
def test_delete_removes_a_prefix_or_all_keys(run: Run, served: Any) -> None:
    """`--prefix` and `--all` remove any number of keys, but an empty variable removes nothing."""
    served.call(lambda: served.store.set_up(**{f"k{number:04}": b"v" for number in range(2_100)}, other=b"x"))
    for wrong in ((), ("--prefix", ""), ("other", "--prefix", "k"), ("--all", "--if-revision", "1")):
        assert run("delete", *wrong).returncode == ExitCode.CONFIGURATION
    assert run("delete", "--prefix", "k").stdout == b"2,100 keys removed, revision 2110\n"
    assert run("ls").stdout == b"other\n"
    assert run("delete", "--all").stdout == b"1 keys removed, revision 2111\n"


def test_timed_out_write_is_not_applied_later(run: Run, served: Any) -> None:
    """The command ends with an unknown outcome, and the write cannot undo later ones."""
    served.store.hold()
    assert run("put", "a", "old", "--timeout", "0.5").returncode == ExitCode.OUTCOME_UNKNOWN
    wait_for(lambda: len(served.store.held) == 2, "the store has the write, and what settles it")
    served.call(lambda: served.store.release(reverse=True))
    assert run("get", "a").returncode == ExitCode.ERROR


def test_settings_are_listed_and_changed(served: Any) -> None:
    """Settings are shown with their meaning and changed by name. With an unknown name, nothing is changed."""
    url = f"http://127.0.0.1:{served.management.port}"
    result = run_at(url, "settings", "history_revisions=500", "tick_ms=200", "--url", url)
    assert re.search(rb"^history_revisions +500 +How many of the newest revisions", result.stdout, re.MULTILINE)
    assert b"format" not in result.stdout, "it has no effect"
    result = run_at(url, "settings", "history_bytes=unlimited", "--url", url)
    assert re.search(rb"^history_bytes +unlimited ", result.stdout, re.MULTILINE)
    for wrong in ("history_revisions", "history_revisions=-1", "color=1"):
        assert run_at(url, "settings", "tick_ms=300", wrong, "--url", url).returncode == ExitCode.CONFIGURATION
    assert json.loads(run_at(url, "settings", "--json", "--url", url).stdout)["tick_ms"] == 200


def test_status_prints_a_table_or_json(run: Run, served: Any) -> None:
    """The status is shown as a table or as JSON."""
    result = run("status")
    assert result.returncode == 0
    assert b"node1, leader, ready" in result.stdout
    assert json.loads(run("status", "--json").stdout)["storage"] == "memory"
    served.store.facts.update(ready=False, reasons=["no [quorum]"], python={"version": "3.12.1", "optimised": False})
    told = run("status").stdout
    assert b"not ready: no [quorum]" in told
    assert re.search(rb"^python +3\.12\.1, unoptimised build$", told, re.MULTILINE)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Unavailable("no leader"), ExitCode.NOT_APPLIED),
        (Overloaded("full"), ExitCode.NOT_APPLIED),
        (OutcomeUnknown("who knows"), ExitCode.OUTCOME_UNKNOWN),
    ],
)
def test_exit_codes_distinguish_not_applied_from_unknown(run: Run, served: Any, error: Exception, code: int) -> None:
    """Exit code 4 means retry, 5 means check first. Standard error has the node's message."""
    served.store.error = error
    # No retry, and no race with a timeout.
    with mock.patch("raftkv_client.connections.retry_loop._backoff_s", return_value=math.inf):
        result = run("put", "a", "1", "--timeout", "60")
    assert (result.returncode, result.stderr.decode()) == (code, f"raftkv: {error}\n")


def test_unreachable_node_is_reported_as_not_applied(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing was applied. At the default address, the error contains a command that works once the URL is right."""
    result = run_at("http://127.0.0.1:1", "put", "a", "1")
    assert result.returncode == ExitCode.NOT_APPLIED
    assert b"check that it runs" in result.stderr
    assert b":8180" not in result.stderr
    monkeypatch.setattr("raftkv_client.cli.connection_options.DEFAULT_URL", "http://127.0.0.1:1")
    result = run_here("put", "a", "1", "--url", "http://127.0.0.1:1", environ={})
    shown = re.search(r"`raftkv ([^`]*--url) http://\S+`", result.stderr.decode())
    assert shown
    other = run_at("http://127.0.0.1:1", *shown[1].split(), f"http://127.0.0.1:{served.port}")
    assert (other.returncode, other.stderr) == (0, b"")


@contextmanager
def answering(*answer: bytes) -> Iterator[str]:
    """A server that accepts one connection, reads, sends this answer, and closes. Returns its URL."""

    def serve() -> None:
        connection, _ = listener.accept()
        with connection:
            connection.recv(65536)
            for part in answer:
                connection.sendall(part)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread.join()


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("put", "a", "1"), ExitCode.OUTCOME_UNKNOWN),
        (("delete", "a"), ExitCode.OUTCOME_UNKNOWN),
        (("get", "a"), ExitCode.NOT_APPLIED),
    ],
)
@pytest.mark.long
def test_broken_connection_makes_a_write_outcome_unknown(arguments: tuple[str, ...], code: int) -> None:
    """The outcome of a write that was sent is unknown; a read can be retried."""
    with answering() as url:
        assert run_at(url, *arguments, "--timeout", "0.2").returncode == code
    with answering(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf") as url:
        assert run_at(url, *arguments, "--timeout", "0.2").returncode == code


@pytest.mark.parametrize(
    "answer",
    [b"HTTP/1.1 404 Not Found\r\nContent-Length: 4\r\n\r\nnope", b"HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n"],
)
def test_response_from_another_kind_of_server_is_reported(answer: bytes) -> None:
    """The error says so, and the token is not sent to the target of a redirect."""
    with answering(answer) as url:
        result = run_at(url, "status")
    assert result.returncode == ExitCode.ERROR
    assert b"does not answer like a RaftKV node" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "code"),
    [(("put", "a", "1"), ExitCode.OUTCOME_UNKNOWN), (("get", "a"), ExitCode.ERROR), (("status",), ExitCode.ERROR)],
)
def test_proxy_error_gives_an_unknown_outcome_only_for_writes(arguments: tuple[str, ...], code: int) -> None:
    """The proxy may have forwarded the write."""
    with answering(b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n") as url:
        assert run_at(url, *arguments).returncode == code


@pytest.mark.parametrize("url", ["127.0.0.1", "ftp://127.0.0.1", "http://", "http://a:b", "http://a/x"])
def test_invalid_urls_exit_with_2(url: str) -> None:
    """Invalid URLs are exit code 2."""
    result = run_at(url, "status")
    assert result.returncode == ExitCode.CONFIGURATION
    assert b"expected a URL like" in result.stderr


def test_commands_need_the_right_token_file(serve: Callable[..., Any], tmp_path: Any) -> None:
    """Without the right `--token-file`, commands are refused."""
    (tmp_path / "token").write_text("# ours\nsecret\n")
    (tmp_path / "empty").write_text("")
    served = serve(token_file=str(tmp_path / "token"))
    url = f"http://127.0.0.1:{served.port}"
    assert run_at(url, "put", "a", "1", "--token-file", str(tmp_path / "token")).returncode == 0
    result = run_at(url, "put", "a", "2")
    assert result.returncode == ExitCode.CONFIGURATION
    assert b"requires a token" in result.stderr
    assert b"--token-file" in result.stderr
    (tmp_path / "other").write_text("wrong")
    result = run_at(url, "get", "a", "--token-file", str(tmp_path / "other"))
    assert result.stderr.decode() == f"raftkv: {url} refuses the token in {tmp_path / 'other'}: unknown token\n"
    assert run_at(url, "get", "a", "--token-file", str(tmp_path / "empty")).returncode == ExitCode.CONFIGURATION
    assert run_at(url, "get", "a", "--token-file", str(tmp_path / "none")).returncode == ExitCode.CONFIGURATION
    environ = {"RAFTKV_URL": url, "RAFTKV_TOKEN_FILE": str(tmp_path / "token")}
    assert run_here("get", "a", environ=environ).stdout == b"1"


def refusal(url: str, *arguments: str) -> str:
    """Return the error of a command that reached a wrong server, and check that nothing was applied."""
    result = run_at(url, *(arguments or ("put", "a", "1")), stdin=b'{"key":"a","value":"1"}\n')
    assert result.returncode == ExitCode.CONFIGURATION
    return result.stderr.decode()


@pytest.mark.long
def test_wrong_scheme_or_listener_error_suggests_the_remedy(serve: Callable[..., Any]) -> None:
    """The error suggests the remedy: another scheme, a CA file or the other listener."""
    plain, secure = serve(), serve(tls_cert_file=CERTIFICATE, tls_key_file=CERTIFICATE)
    trusted = {"RAFTKV_URL": f"https://localhost:{secure.port}", "RAFTKV_CA_FILE": CERTIFICATE}
    assert run_here("put", "a", "1", environ=trusted).returncode == 0
    assert f"use https://127.0.0.1:{secure.port}" in refusal(f"http://127.0.0.1:{secure.port}")
    assert f"use https://127.0.0.1:{secure.port}" in refusal(f"http://127.0.0.1:{secure.port}", "import")
    two = f"http://127.0.0.1:1,https://127.0.0.1:{plain.port}"
    assert f"raftkv: https://127.0.0.1:{plain.port} does not speak TLS" in refusal(two)
    assert f"try http://127.0.0.1:{plain.port}" in refusal(f"https://127.0.0.1:{plain.port}")
    assert "is not trusted" in (said := refusal(f"https://localhost:{secure.port}"))
    assert "--ca-file" in said
    assert "listener at [transport.http] bind; give" in refusal(f"http://127.0.0.1:{plain.management.port}", "ls")
    assert "/v1/txn" in json.loads(plain.get("/v1/no-such-path").body)["detail"]


def test_non_http_port_is_reported() -> None:
    """An example is the port between nodes. Its data is not printed."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def greet() -> None:
            for _ in range(2):  # the second time it is asked whether it speaks TLS
                with listener.accept()[0] as connection:
                    connection.sendall(b"\0\0\0R\x90greeting")
                    connection.recv(65536)

        greeting = threading.Thread(target=greet)
        greeting.start()
        said = refusal(f"http://127.0.0.1:{listener.getsockname()[1]}")
        greeting.join()
    assert "does not speak HTTP" in said
    assert "node.raft_bind" in said
    assert "greeting" not in said


def test_missing_client_certificate_is_reported(tmp_path: Path) -> None:
    """Nothing was applied, and the error names the missing certificate."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=CERTIFICATE)
    context.load_cert_chain(CERTIFICATE)
    context.verify_mode = ssl.CERT_REQUIRED

    def turn_away() -> None:
        with listener.accept()[0] as plain, suppress(ssl.SSLError):
            context.wrap_socket(plain, server_side=True)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = threading.Thread(target=turn_away)
        server.start()
        url = f"https://localhost:{listener.getsockname()[1]}"
        said = refusal(url, "put", "a", "1", "--ca-file", CERTIFICATE)
        server.join()
    assert "RAFTKV_CERT_FILE" in said


def test_unusable_certificate_file_is_named(tmp_path: Path) -> None:
    """The error names the file, before anything is sent."""
    result = run_here("get", "a", "--url", "https://localhost:1", environ={"RAFTKV_CERT_FILE": f"{tmp_path}/missing"})
    assert result.returncode == ExitCode.CONFIGURATION
    assert re.search(rb"RAFTKV_CERT_FILE .*missing", result.stderr)


def test_exported_keys_can_be_imported_from_a_file_or_stdin(run: Run, served: Any, tmp_path: Path) -> None:
    """Any amount of exported data can be imported, from a file or a pipe."""
    served.call(lambda: served.store.set_up(**{f"k{number:05}": b"v" * 100 for number in range(1_100)}, other=b"x"))
    exported = run("export", "k").stdout
    assert exported.count(b"\n") == 1_101
    assert run("import", "-", stdin=exported.replace(b'"vv', b'"w')).stdout.startswith(
        b"1,100 keys written, revision "
    )
    (tmp_path / "lines").write_bytes(exported)
    assert run("import", str(tmp_path / "lines")).stdout.startswith(b"1,100 keys written")
    assert run("export").stdout.count(b'"version":3') == 1_100
    assert b"no key begins with 'backup.ndjson'" in run("export", "backup.ndjson").stderr  # who wants a file


def test_import_reports_the_number_of_skipped_leased_keys(run: Run) -> None:
    """Keys with a time to live are not dropped in silence. A byte order mark is accepted, in a transaction too."""
    run("put", "a", "1", "--ttl", "600")
    run("put", "b", "2")
    result = run("import", stdin=BOM_UTF8 + run("export").stdout.replace(b'"value":"2"', b'"value":"3"'))
    assert (result.returncode, result.stdout) == (0, b"1 keys written, revision 3\n")
    assert result.stderr.startswith(b"1 keys with a time to live or a lease were skipped")
    assert run("txn", stdin=BOM_UTF8 + b"{}").returncode == 0


@pytest.mark.parametrize("words", [("export",), ("status",)])
@pytest.mark.long
def test_full_disk_on_stdout_is_reported_as_a_local_error(run: Run, served: Any, words: tuple[str, ...]) -> None:
    """The error is the system's, in one line; raw output and printed text end alike."""
    with Path("/dev/full").open("wb") as full:
        command = [*RAFTKV, *words, "--url", f"http://127.0.0.1:{served.port}"]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, check=False)
    assert done.returncode == ExitCode.ERROR
    assert re.fullmatch(rb"raftkv: .*No space left on device\n", done.stderr)


def test_control_characters_in_keys_and_values_are_escaped(run: Run, served: Any) -> None:
    """This holds in pipes too, which often end on a terminal, and in errors."""
    text = "a\nb\t\x1b[2J\x9b"
    shown = rb"a\nb\t\x1b[2J\x9b"
    run("put", text, text)
    assert run("ls", "--values").stdout == shown + b"\t" + shown + b"\n"
    assert run("ls", "--null").stdout == text.encode() + b"\0"
    assert re.fullmatch(rb"[ -~]+\n", run("watch", "", "--after", "0", "--limit", "1").stdout)
    with Client(f"http://127.0.0.1:{served.port}") as db, db.lock("x", holder=text), db.elect("x", text):
        assert run("lock", "x").stdout == run("elect", "x").stdout == shown + b"\n"
    served.store.error = InvalidRequest(text)
    assert run("put", "a", "1").stderr == b"raftkv: " + shown + b"\n"


@pytest.mark.parametrize("option", ["--content-type", "--idempotency-key"])
@pytest.mark.parametrize("text", ["a\r\nif-match: *", "€"])
def test_invalid_header_text_in_an_option_is_refused(run: Run, option: str, text: str) -> None:
    """Text that a header cannot carry is refused before anything is sent."""
    result = run("put", "a", "1", option, text)
    assert (result.returncode, option.encode() in result.stderr) == (ExitCode.CONFIGURATION, True)


def test_client_and_management_tokens_have_separate_variables(serve: Callable[..., Any], tmp_path: Path) -> None:
    """One environment serves both groups of commands. Without the second variable, all send the first token."""
    for name in ("clients", "members"):
        (tmp_path / name).write_text(f"token-of-{name}")
    served = serve(token_file=str(tmp_path / "clients"), join_token_file=str(tmp_path / "members"))
    environ = {
        "RAFTKV_URL": f"http://127.0.0.1:{served.port}",
        "RAFTKV_MANAGEMENT_URL": f"http://127.0.0.1:{served.management.port}",
        "RAFTKV_TOKEN_FILE": str(tmp_path / "clients"),
    }
    assert b"unknown token" in run_here("settings", environ=environ).stderr
    environ["RAFTKV_MANAGEMENT_TOKEN_FILE"] = str(tmp_path / "members")
    assert [run_here(name, environ=environ).returncode for name in ("ls", "settings", "members")] == [0, 0, 0]


def test_truncated_export_fails_export_and_import(run: Run, served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Export and import both fail, because keys may be missing. Lines written by hand need no end line."""
    served.call(lambda: served.store.set_up(a=b"1", b=b"2"))
    lines = run("export").stdout.splitlines(keepends=True)
    cut = run("import", stdin=b"".join(lines[:2]))
    assert cut.returncode == ExitCode.ERROR
    assert b"2 unchanged" in cut.stdout
    assert b"keys may be missing" in cut.stderr
    assert run("import", stdin=b"".join(lines[:1]) + b'{"end":true}').returncode == 0
    assert run("import", stdin=b'{"key":"a","value":"1"}').returncode == 0

    async def cut_short(*_arguments: Any, **_options: Any) -> AsyncIterator[bytes]:
        yield lines[0]

    monkeypatch.setattr(export, "_lines", cut_short)
    result = run("export")
    assert (result.returncode, result.stdout) == (ExitCode.NOT_APPLIED, lines[0])


def test_progress_is_shown_on_a_terminal(served: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Long operations show their progress on standard error."""
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    (tmp_path / "lines").write_text('{"key":"a","value":"1"}\n' * 10)
    assert main(["import", str(tmp_path / "lines"), "--url", f"http://127.0.0.1:{served.port}"]) == 0
    assert "10 lines sent, 100 %" in terminal.getvalue()


def test_failed_import_names_the_line_to_resume_from(run: Run) -> None:
    """The error comes at once, however much data follows."""
    lines = b'{"key":"a","value":"1"}\n{"key":"b"}\n' + b'{"key":"c","value":"%b"}\n' % (b"v" * 1_000) * 50_000
    result = run("import", stdin=lines)
    assert result.returncode == ExitCode.ERROR, "2 would say that nothing was changed"
    assert re.search(rb"line 2: .*The lines before it were imported, which wrote 1 keys", result.stderr)
    assert run("import", stdin=b'{"key":"b"}').returncode == ExitCode.CONFIGURATION
    assert run("export").stdout.count(b"\n") == 2
    assert run("import", "nowhere").returncode == ExitCode.CONFIGURATION


def test_interrupted_export_exits_with_an_error(run: Run, served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The exit code reports the failure, whatever was printed."""
    store = served.store
    served.call(lambda: store.set_up(**{f"k{number:04}": b"v" for number in range(1_500)}))
    read = store.range

    async def breaking(start: bytes, *arguments: Any, **options: Any) -> Any:
        if start > b"k0999":
            raise Unavailable("gone")
        return await read(start, *arguments, **options)

    monkeypatch.setattr(store, "range", breaking)
    result = run("export")
    assert result.returncode == ExitCode.NOT_APPLIED
    assert b"was interrupted" in result.stderr
    assert result.stdout.count(b"\n") == 1_001
