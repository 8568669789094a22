"""`raftkv watch`: what it prints, and what it runs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import Run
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
def test_a_command_is_run_for_each(run: Run, tmp_path: Path) -> None:
    """The commands run one after the other, with the value on standard input."""
    out = tmp_path / "out"
    script = f'printf "%s %s %s " $RAFTKV_REVISION $RAFTKV_TYPE $RAFTKV_KEY >>{out}; cat >>{out}; echo . >>{out}'
    assert run("watch", "config/", "--after", "0", "--limit", "2", "--", "sh", "-c", script).returncode == 0
    assert out.read_text() == "1 put config/a one\ntwo.\n3 delete config/a .\n"


def test_a_key_that_no_variable_can_hold_ends_no_watch(run: Run, served: Any, tmp_path: Path) -> None:
    """Variables cannot contain zero bytes, so the command gets such a key as base64."""
    served.request("PUT", "/v1/kv/a%00b", b"x")
    out = tmp_path / "out"
    script = f"echo $RAFTKV_KEY_BASE64 >{out}"
    assert run("watch", "", "--after", "0", "--limit", "1", "--", "sh", "-c", script).returncode == 0
    assert out.read_text() == "YQBi\n"


@pytest.mark.usefixtures("changes")
def test_no_change_is_passed_over_when_the_command_fails(run: Run) -> None:
    """The watch ends with the command's status, and prints how to continue with the same change."""
    result = run("watch", "", "--after", "1", "--", "sh", "-c", "exit 9")
    assert result.returncode == 9
    assert b"failed with 9 at revision 2" in result.stderr
    assert b"--after 1" in result.stderr
    assert run("watch", "", "--after", "0", "--", "no-such-command").returncode == ExitCode.CONFIGURATION
