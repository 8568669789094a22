"""`raftkv watch`: what it prints, and what it runs."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import Run
from raftkv_client import Client
from raftkv_client.cli.keyspace import watch
from raftkv_core.errors import Unavailable
from raftkv_server.cli.errors import ExitCode


@pytest.fixture
def changes(run: Run) -> None:
    """Make three changes, the second in another folder."""
    run("put", "config/a", "one\ntwo")
    run("put", "other", "x")
    run("delete", "config/a")


@pytest.mark.usefixtures("changes")
def test_changes_are_printed(run: Run) -> None:
    """Each change is one line, whatever its key and value contain, or JSON."""
    watched = ("watch", "config/", "--after", "0", "--limit", "2")
    assert run(*watched).stdout.decode() == "1 put config/a one\\ntwo\n3 delete config/a\n"
    assert [json.loads(line) for line in run(*watched, "--json").stdout.splitlines()] == [
        {"type": "put", "revision": 1, "key": "config/a", "value": "one\ntwo"},
        {"type": "delete", "revision": 3, "key": "config/a"},
    ]


@pytest.mark.usefixtures("changes")
def test_command_runs_once_per_change(run: Run, tmp_path: Path) -> None:
    """The commands run one after the other, with the value on standard input."""
    out = tmp_path / "out"
    script = f'printf "%s %s %s " $RAFTKV_REVISION $RAFTKV_TYPE $RAFTKV_KEY >>{out}; cat >>{out}; echo . >>{out}'
    assert run("watch", "config/", "--after", "0", "--limit", "2", "--", "sh", "-c", script).returncode == 0
    assert out.read_text() == "1 put config/a one\ntwo.\n3 delete config/a .\n"


def test_key_with_a_nul_byte_is_passed_as_base64(run: Run, served: Any, tmp_path: Path) -> None:
    """Variables cannot contain zero bytes, so the command gets such a key as base64."""
    served.request("PUT", "/v1/kv/a%00b", b"x")
    out = tmp_path / "out"
    script = f"echo $RAFTKV_KEY_BASE64 >{out}"
    assert run("watch", "", "--after", "0", "--limit", "1", "--", "sh", "-c", script).returncode == 0
    assert out.read_text() == "YQBi\n"


@pytest.mark.usefixtures("changes")
def test_watch_exits_when_its_command_fails_and_prints_how_to_resume(run: Run) -> None:
    """The watch ends with the command's status, and prints how to continue with the same change."""
    result = run("watch", "", "--after", "1", "--", "sh", "-c", "exit 9")
    assert result.returncode == 9
    assert b"failed with 9 at revision 2" in result.stderr
    assert b"--after 1" in result.stderr
    assert run("watch", "", "--after", "0", "--", "no-such-command").returncode == ExitCode.CONFIGURATION


@pytest.mark.usefixtures("changes")
@pytest.mark.parametrize(
    ("option", "name", "status", "runs"),
    [("--after=0", "TERM", 0, 1), ("--after=0", "USR1", 0, 2), ("--state", "TERM", 0, 1), ("--state", "TERM", 3, 1)],
)
def test_sigterm_stops_the_watch_whatever_the_command_returns(run, tmp_path, option, name, status, runs) -> None:
    """A command that handles SIGTERM is not run again, whereas SIGUSR1 is only passed on."""
    out = tmp_path / "out"
    script = f"trap 'exit {status}' {name}; echo >>{out}; kill -{name} {os.getpid()}; while :; do sleep 0.01; done"
    assert run("watch", "", option, "--limit", "2", "--", "sh", "-c", script).returncode == status
    assert out.read_text() == "\n" * runs


@pytest.mark.usefixtures("changes")
def test_sighup_stops_the_watch_only_if_it_kills_the_command(run, tmp_path) -> None:
    """A command that handles SIGHUP is run again for the next change."""
    out = tmp_path / "out"
    script = f"echo >>{out}; kill -HUP {os.getpid()}; until [ $reloaded ]; do sleep 0.01; done"
    handling = f"trap reloaded=1 HUP; {script}"
    assert run("watch", "", "--after=0", "--limit", "2", "--", "sh", "-c", handling).returncode == 0
    assert run("watch", "", "--state", "--", "sh", "-c", script).returncode == 128 + signal.SIGHUP
    assert out.read_text() == "\n" * 3


@pytest.mark.usefixtures("changes")
@pytest.mark.parametrize(
    ("script", "status"),
    [
        ("trap 'exit 3' HUP; kill -HUP {}; while :; do sleep 0.01; done", 3),
        ("(while [ -e /proc/$$ ]; do sleep 0.01; done; kill -HUP {}; exec sleep 600) &", 0),
    ],
    ids=["command-fails", "command-has-exited"],
)
def test_sighup_stops_the_watch_if_no_command_survives_it(run, tmp_path, script, status) -> None:
    """The command is not run again if its trap exits, or if only its background job was left."""
    out = tmp_path / "out"
    once = f"[ -e {out} ] && exit; touch {out}; {script.format(os.getpid())}"
    options = ("--state", "--limit", "1") if status else ("--after=0", "--limit", "2")
    result = run("watch", "", *options, "--", "sh", "-c", f"echo >>{out}.runs; {once}")
    assert (result.returncode, (tmp_path / "out.runs").read_text()) == (status, "\n")


def test_watch_says_that_it_waits_for_a_background_job(run, tmp_path, monkeypatch, capfd) -> None:
    """The notice comes once, with the job's process id and the remedy, and not for a command without jobs."""
    monkeypatch.setattr(watch, "_NOTICE_S", 0.0)
    words = ("watch", "", "--state", "--limit", "1", "--", "sh", "-c")
    assert run(*words, "true").returncode == 0
    assert capfd.readouterr().err == ""

    script = f"until [ -s /dev/stderr ]; do sleep 0.01; done & echo $! >{tmp_path}/job"
    assert run(*words, script).returncode == 0
    (notice,) = capfd.readouterr().err.splitlines()
    assert f"background jobs (PID {(tmp_path / 'job').read_text().strip()}" in notice
    assert "`setsid`" in notice


def test_state_option_prints_the_current_keys_at_startup(run: Run, db: Client) -> None:
    """Keys are relative, values stay text, and a prefix without keys is an empty object."""
    words = ("watch", "app/", "--state", "--limit", "1")
    assert run(*words).stdout == b"{}\n"
    db.put_many({"app/db/port": "5432", "app/raw": b"\xff", "other": ""})
    assert json.loads(run(*words).stdout) == {"db/port": "5432", "raw": "\udcff"}
    assert run(*words, "--after", "0").returncode == ExitCode.CONFIGURATION


def test_state_option_refuses_a_prefix_without_a_separator(run: Run) -> None:
    """`services/web` would also deliver the keys of `services/web-admin/`."""
    refused = run("watch", "services/web", "--state", "--limit", "1")
    assert (refused.returncode, b"'services/web/'" in refused.stderr) == (ExitCode.CONFIGURATION, True)


def test_state_option_retries_a_failed_command(run: Run, db: Client, tmp_path: Path, monkeypatch: Any) -> None:
    """The command gets the same state again, although no key has changed."""
    monkeypatch.setattr(watch, "_STATE_INTERVAL_S", 0.01)
    db.put("a", "1")
    script = 'echo "$RAFTKV_REVISION $(cat)" >>$0; [ $(wc -l <$0) = 2 ]'
    result = run("watch", "", "--state", "--limit", "1", "--", "sh", "-c", script, tmp_path / "out")
    assert (result.returncode, result.stderr.count(b"failed with 1; retrying")) == (0, 1)
    assert (tmp_path / "out").read_text() == '1 {"a": "1"}\n' * 2


def test_state_option_prints_whole_transactions_and_resumes_after_an_outage(
    run: Run, db: Client, served: Any, monkeypatch: Any
) -> None:
    """Ten keys of one transaction are one delivery, and so are the changes that were compacted during an outage."""
    keys, states = dict.fromkeys("0123456789", "x"), []

    def change_during_outage() -> None:
        served.store.set_up(a=b"1", b=b"2")
        served.store.compact(3)
        served.store.error = Unavailable("no leader")
        for connection in list(served.state.connections):
            connection.shutdown()
        served.loop.call_later(0.1, setattr, served.store, "error", None)

    def receive(document: bytes) -> None:
        states.append(json.loads(document))
        if len(states) == 1:
            db.put_many(keys)
        elif len(states) == 2:
            served.call(change_during_outage)

    monkeypatch.setattr(watch, "_STATE_INTERVAL_S", 0.01)
    monkeypatch.setattr(watch, "write", receive)
    assert run("watch", "", "--state", "--limit", "3").returncode == 0
    assert states == [{}, keys, {**keys, "a": "1", "b": "2"}]
