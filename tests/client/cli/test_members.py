"""`raftkv members`: its output, its requests and its exit statuses."""

from __future__ import annotations

import asyncio
import io
import json
import re
import subprocess
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_client.cli.cluster import join_progress
from raftkv_client.cli.cluster import members as members_module
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Unavailable
from raftkv_core.interfaces.consensus import Member, MemberStatus
from raftkv_server.cli import main
from raftkv_server.cli.errors import ExitCode
from tests.support.commands import run_here

Run = Callable[..., "subprocess.CompletedProcess[str]"]


def run_at(port: int, *arguments: str) -> subprocess.CompletedProcess[str]:
    environ = {"RAFTKV_MANAGEMENT_URL": f"http://127.0.0.1:{port}", "COLUMNS": "200"}
    ended = run_here("members", *arguments, environ=environ)
    return subprocess.CompletedProcess(ended.args, ended.returncode, ended.stdout.decode(), ended.stderr.decode())


@pytest.fixture
def run(served: Any) -> Run:
    """Runs `raftkv members …` against the management listener of the served store."""
    return lambda *arguments: run_at(served.management.port, *arguments)


@pytest.fixture
def cluster(served: Any) -> list[MemberStatus]:
    """The members that the served store reports. A test may change the list."""
    statuses = [
        MemberStatus("node1", "a:8088", "leader", reachable=True, match_index=1_234, lag=0),
        MemberStatus("node2", "b:8088", "follower", reachable=True, match_index=1_200, lag=34),
        MemberStatus("node3", "c:8088", "follower", reachable=False, match_index=None, lag=None),
    ]

    async def members() -> list[MemberStatus]:
        served.looks += 1
        return statuses

    served.looks = 0
    served.store.members = members
    return statuses


def test_list_prints_one_line_per_member(run: Run, cluster: list[MemberStatus]) -> None:
    """The list has one line per member, with a dash for unknown values. JSON is available, too."""
    for words in ((), ("list",)):
        result = run(*words)
        assert result.returncode == 0, result.stderr
        heading, *lines = (line.split() for line in result.stdout.splitlines())
        assert heading == ["node", "address", "role", "reachable", "match", "index", "lag"]
        assert lines == [
            ["node1", "a:8088", "leader", "yes", "1,234", "0"],
            ["node2", "b:8088", "follower", "yes", "1,200", "34"],
            ["node3", "c:8088", "follower", "no", "-", "-"],
        ]
    assert [each["node_id"] for each in json.loads(run("list", "--json").stdout)] == ["node1", "node2", "node3"]
    assert len(cluster) == 3


def test_long_names_and_addresses_are_not_truncated(run: Run, cluster: list[MemberStatus]) -> None:
    """Long names and addresses are neither truncated nor reformatted."""
    addresses = [f"{'long.' * 40}example:8088", "[fd00:a::1]:8088"]
    cluster[:] = [
        MemberStatus(f"node{number}", address, "follower", reachable=True, match_index=1, lag=0)
        for number, address in enumerate(addresses)
    ]
    shown = run("list").stdout
    assert all(address in shown for address in addresses), shown


def test_options_before_the_subcommand_are_rejected(served: Any, run: Run) -> None:
    """Such options would be ignored, and the change would be made on another cluster."""
    result = run("--url", "http://127.0.0.1:1", "remove", "node3")
    assert result.returncode == ExitCode.CONFIGURATION
    assert "write --url after the command: raftkv members remove" in result.stderr
    assert all(what != "remove_member" for what, _options in served.store.asked)


def test_add_reports_the_new_members_progress(served: Any, run: Run, cluster: list[MemberStatus]) -> None:
    """The command reports each step of the new member's progress once."""
    learner = MemberStatus("node4", "d:8088", "learner", reachable=False, match_index=0, lag=1_234)

    async def add(member: Member, *, timeout_s: float) -> None:
        assert (member, timeout_s) == (Member("node4", "d:8088"), 600.0)
        for seen in (
            learner,
            MemberStatus("node4", "d:8088", "learner", reachable=True, match_index=0, lag=1_234),
            MemberStatus("node4", "d:8088", "learner", reachable=True, match_index=1_000, lag=234),
        ):
            cluster[3:] = [seen]
            looks = served.looks
            while served.looks < looks + 2:  # noqa: ASYNC110 - the command's own looks; one may have been before
                await asyncio.sleep(0.01)

    served.store.add_member = add
    result = run("add", "node4", "d:8088")
    assert (result.returncode, result.stdout) == (0, "node4 is a member\n")
    assert result.stderr.splitlines() == [
        "node4: no answer yet at d:8088; is it running?",
        "node4: copying the store",
        "node4: 234 entries behind",
    ]


def test_add_waits_for_a_long_snapshot_with_little_output(
    served: Any, run: Run, cluster: list[MemberStatus], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request that times out is repeated while the copy advances. A log does not get a line for each look."""
    copy = {"node_id": "node4", "done_bytes": 0, "total_bytes": 3 << 30, "rate_bytes": 40 << 20, "left_s": 45}
    cluster.append(MemberStatus("node4", "d:8088", "learner", reachable=True, match_index=0, lag=1_234))
    failures, clock = [Unavailable("node4 did not catch up in time")], SimpleNamespace(now=0.0)

    async def statuses() -> dict[str, dict[str, Any]]:
        copies = [{**copy, "done_bytes": served.looks << 20, "lacking_bytes": 0}]
        return {"node1": {**await served.store.status(), "copies": copies}}

    async def look_often() -> None:
        looks = served.looks
        while served.looks < looks + 10:  # noqa: ASYNC110 - the command's own looks
            await asyncio.sleep(0.001)

    async def add(member: Member, *, timeout_s: float) -> None:
        if failures:
            await look_often()
            clock.now += timeout_s
            await look_often()
            raise failures.pop()
        cluster.pop()

    for module in (members_module, join_progress):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=lambda _seconds: None))
    monkeypatch.setattr(join_progress, "_POLL_INTERVAL_S", 0.001)
    served.store.add_member, served.store.statuses = add, statuses
    result = run("add", "node4", "d:8088")
    assert (result.returncode, result.stdout) == (0, "node4 is a member\n"), result.stderr
    lines = result.stderr.splitlines()
    assert re.fullmatch(r"node4: copying the store: \d+ MiB of 3.0 GiB, 40 MiB/s, 45 s left", lines[0])
    assert 3 <= len(lines) <= 4


def test_add_retries_while_the_new_node_is_starting(served: Any, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command prints the reason for the retry."""
    failures = [Unavailable("node4 does not answer")]

    async def add(member: Member, *, timeout_s: float) -> None:
        if failures:
            raise failures.pop()

    monkeypatch.setattr(members_module, "_RETRY_INTERVAL_S", 0.01)
    served.store.add_member = add
    result = run("add", "node4", "d:8088")
    assert (result.stdout, result.stderr) == ("node4 is a member\n", "node4 does not answer; retrying\n")


def test_replace_retries_temporary_failures(served: Any, run: Run, cluster: list[MemberStatus]) -> None:
    """The command retries temporary failures, and shows the new member's progress."""
    asked: list[str] = []

    async def add(member: Member, *, timeout_s: float) -> None:
        asked.append(f"add {member.node_id} {member.address}")
        if len(asked) == 1:
            raise Unavailable("node4 does not answer")

    async def remove(node_id: str, *, timeout_s: float) -> None:
        asked.append(f"remove {node_id}")

    served.store.add_member, served.store.remove_member = add, remove
    result = run("replace", "node3", "node4")
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("node4 has replaced node3")
    assert result.stderr == "node4 does not answer; retrying\n"
    assert asked == ["add node4 c:8088", "add node4 c:8088", "remove node3"]
    result = run("replace", "node9", "node4")
    assert (result.returncode, "node9 is not a member" in result.stderr) == (ExitCode.CONFIGURATION, True)
    assert len(cluster) == 3


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        (("node3", "node2"), "raftkv members remove node3"),
        (("node4", "node3"), "replace node4 node3 c:8088"),
        (("node3", "node2", "c:8088"), "replace node3 node2 b:8088"),
    ],
)
def test_replace_refuses_wrong_or_swapped_names(
    served: Any, run: Run, cluster: list[MemberStatus], words: tuple[str, ...], remedy: str
) -> None:
    """If a name is wrong, or both are swapped, the error suggests the right command, and nothing is changed."""
    result = run("replace", *words)
    assert (result.returncode, remedy in result.stderr) == (ExitCode.CONFIGURATION, True), result.stderr
    assert all(what not in ("add_member", "remove_member") for what, _options in served.store.asked)
    assert len(cluster) == 3


@pytest.mark.parametrize("words", [("node3", "node4"), ("node3", "node4", "c:8088"), ("node9", "node4", "c:8088")])
def test_interrupted_replacement_resumes(
    served: Any, run: Run, cluster: list[MemberStatus], words: tuple[str, ...]
) -> None:
    """The new node is already a member, at the address that the same command gave it."""

    async def change(*_given: Any, timeout_s: float) -> None:
        """Succeed, as when adding an existing member or removing one."""

    served.store.add_member = served.store.remove_member = change
    cluster.append(MemberStatus("node4", "c:8088", "follower", reachable=True, match_index=1_234, lag=0))
    result = run("replace", *words)
    assert (result.returncode, result.stdout.startswith("node4 has replaced")) == (0, True), result


def test_remove_and_transfer_each_send_one_request(served: Any, run: Run, cluster: list[MemberStatus]) -> None:
    """The new leader can be specified or omitted."""
    asked: list[Any] = []

    async def remove(node_id: str, *, timeout_s: float) -> None:
        asked.append((node_id, timeout_s))

    served.store.remove_member = served.store.transfer_leadership = remove
    assert run("remove", "node3").stdout.startswith("node3 is no longer a member")
    assert run("transfer", "node2").stdout == "leadership was transferred to node2\n"
    assert run("transfer", "--timeout", "3").stdout == "leadership was transferred\n"
    assert asked == [("node3", 30.0), ("node2", 30.0), (None, 3.0)]
    assert len(cluster) == 3


def test_membership_changes_print_json(served: Any, run: Run, cluster: list[MemberStatus]) -> None:
    """The JSON output has the added, removed and leading members; null if no leader was named."""

    async def change(*_given: Any, timeout_s: float) -> None:
        """Accept the change."""

    served.store.add_member = served.store.remove_member = served.store.transfer_leadership = change
    for words, done in (
        (("add", "node4", "d:8088"), {"added": "node4"}),
        (("replace", "node3", "node4"), {"added": "node4", "removed": "node3"}),
        (("remove", "node3"), {"removed": "node3"}),
        (("transfer", "node2"), {"leader": "node2"}),
        (("transfer",), {"leader": None}),
    ):
        result = run(*words, "--json")
        assert (result.returncode, result.stderr, json.loads(result.stdout)) == (0, "", done)
    assert len(cluster) == 3


def test_remove_and_transfer_show_progress_on_a_terminal(
    served: Any, cluster: list[MemberStatus], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A terminal shows the running step, because a change may take half a minute."""

    async def change(*_given: Any, timeout_s: float) -> None:
        """Accept the change."""

    served.store.remove_member = served.store.transfer_leadership = change
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    for words in (("remove", "node3"), ("transfer",)):
        assert main(["members", *words, "--url", f"http://127.0.0.1:{served.management.port}"]) == 0
    assert "removing node3" in terminal.getvalue()
    assert "transferring leadership" in terminal.getvalue()
    assert len(cluster) == 3


def test_removal_that_loses_the_quorum_needs_force(served: Any, run: Run, cluster: list[MemberStatus]) -> None:
    """With node3 down, node1 and node3 would have no majority. `--force` removes node2 anyway."""
    result = run("remove", "node2")
    assert result.returncode == ExitCode.CONFIGURATION
    assert "without node2, 1 of 2 members would be reached" in result.stderr
    assert "--force" in result.stderr
    assert all(what != "remove_member" for what, _options in served.store.asked)
    run("remove", "node2", "--force")
    assert any(what == "remove_member" for what, _options in served.store.asked)
    assert len(cluster) == 3


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Unavailable("no leader"), ExitCode.NOT_APPLIED),
        (OutcomeUnknown("who knows"), ExitCode.OUTCOME_UNKNOWN),
        (InvalidRequest("node9 is not a member", code="no_such_member"), ExitCode.CONFIGURATION),
    ],
)
@pytest.mark.parametrize("words", [("add", "n", "a:1"), ("remove", "n", "--force"), ("transfer",)])
def test_exit_codes_distinguish_not_applied_from_unknown(
    served: Any, run: Run, words: tuple[str, ...], error: Exception, code: int
) -> None:
    """Exit code 4 means retry, 5 means check first. Standard error has the node's message."""

    async def fail(*_arguments: Any, timeout_s: float) -> None:
        raise error

    served.store.add_member = served.store.remove_member = served.store.transfer_leadership = fail
    result = run(*words, "--timeout", "1")
    assert (result.returncode, result.stderr) == (code, f"raftkv: {error}\n")


def test_membership_change_on_the_client_port_fails_and_suggests_the_management_port(served: Any) -> None:
    """The clients' listener lists members but cannot change them. The error names the right one."""
    assert run_at(served.port, "list").returncode == 0
    for words in (("add", "n", "a:1"), ("transfer",)):
        result = run_at(served.port, *words)
        assert result.returncode == ExitCode.CONFIGURATION
        assert "management_bind" in result.stderr


def test_unreachable_node_is_reported_as_not_applied() -> None:
    """Nothing was applied, and the error proposes no address in place of the chosen one."""
    result = run_at(1, "list")
    assert result.returncode == ExitCode.NOT_APPLIED
    assert result.stderr.endswith("check that it runs, and that the address is right\n")
