"""The transport contract itself: it must hold for a transport that is right, and catch those that are wrong."""

from __future__ import annotations

import inspect
import logging
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import structlog

from raftkv_core.commands import Status
from raftkv_core.errors import NoSpace, OutcomeUnknown
from raftkv_core.hookspecs import Listener
from raftkv_core.interfaces.transport import InProcessTransport
from raftkv_server.frontend import in_workers
from raftkv_testing import transport_client
from raftkv_testing.transport import Operation, TransportContract, runner
from raftkv_testing.transport import kit as transport_kit
from raftkv_testing.transport.lifecycle import REFUSAL_ROUNDS_MAX
from tests.testing import broken_transports as broken
from tests.testing.reference_contract import ReferenceContract
from tests.testing.reference_transport import IN_PROCESS, PROCESS, ReferenceClient, ReferenceTransport
from tests.testing.wrapped_transports import ClientWithHandshake, WithHandshake

ROOT = Path(__file__).parents[2]


class TestInProcess(ReferenceContract):
    """The reference transport on the node's loop."""


@pytest.mark.long
class TestProcess(ReferenceContract):
    """The same in two workers."""

    plugin = PROCESS


def _contract(transport: type[InProcessTransport]) -> ReferenceContract:
    """The contract for another transport than the reference."""
    return type("Contract", (ReferenceContract,), {"factory": classmethod(lambda _cls: transport)})()


def _run(contract: TransportContract, test: str, folder: Path, arguments: Mapping[str, Any]) -> None:
    run = getattr(contract, test)
    wanted = inspect.signature(run).parameters
    if "tmp_path" in wanted:
        arguments = {**arguments, "tmp_path": folder}
    if "served" not in wanted:
        run(**arguments)
        return
    with contract.serving(folder / "served") as served:
        run(served=served, **arguments)


BROKEN: list[tuple[type[InProcessTransport], str, dict[str, Any], str]] = [
    (broken.DecodesKeys, "test_every_key_is_a_key_of_its_own", {}, "a key must go through unchanged"),
    (broken.TrimsValues, "test_every_value_goes_through_unchanged", {"name": "line end"}, "as it was put"),
    (broken.MissingIsEmpty, "test_a_missing_key_is_no_empty_value", {}, "must not look like a value"),
    (broken.InventsRevisions, "test_answers_tell_the_revision", {}, "must report the revision of its outcome"),
    (broken.DropsTheLevel, "test_the_level_is_passed_on", {"level": "stale"}, "the read level must be passed on"),
    (
        broken.SaysTheLevelThatWasAsked,
        "test_the_answer_tells_the_level_that_was_had",
        {"had": "stale"},
        "that was used",
    ),
    (broken.DropsTheMinimum, "test_a_minimum_revision_is_passed_on", {}, "min_revision must be passed on, 0 too"),
    (
        broken.UnknownIsSuccess,
        "test_each_failure_reaches_the_client",
        {"error": OutcomeUnknown("who knows")},
        r"put: OutcomeUnknown\('who knows'\) must not look like success",
    ),
    (
        broken.OneErrorForAll,
        "test_each_failure_reaches_the_client",
        {"error": NoSpace("full")},
        "put: NoSpace must be reported as such, not as NotApplied",
    ),
    (
        broken.DefectsAreNotApplied,
        "test_what_is_no_error_of_ours_is_unknown",
        {},
        "must be reported as an unknown outcome",
    ),
    (broken.TriesAgain, "test_nothing_is_sent_again_when_its_outcome_is_unknown", {}, "must not be sent again"),
    (
        broken.RefusalsAreSuccess,
        "test_a_refusal_is_not_success",
        {"status": Status.SEALED},
        "SEALED' must not look like",
    ),
    (
        broken.ComparesAreSuccess,
        "test_a_refused_compare_is_not_success",
        {},
        "does not hold' must not look like success",
    ),
    (broken.MixesAnswers, "test_answers_are_not_mixed", {}, "each read must get its own response"),
    (broken.OneAtATime, "test_answers_are_not_mixed", {}, "one must not wait for another"),
    (
        broken.TakesHalfRequests,
        "test_a_client_that_goes_away_in_the_middle",
        {},
        "half a request must not be carried",
    ),
    (broken.DropsWhoLeaves, "test_what_was_sent_whole_is_proposed_once", {"when": "at once"}, "must be carried out"),
    (broken.DiesOfRubbish, "test_rubbish_is_survived", {"name": "zeros"}, "the server must keep serving"),
    (
        broken.CutsValues,
        "test_a_put_beyond_the_limits_is_refused",
        {"key": b"k", "value": bytes((3 << 19) + 1)},
        "must be refused, not accepted",
    ),
    (broken.AnswersTwice, "test_the_text_of_a_failure_is_no_answer", {}, "must not be read as responses"),
    (broken.LetsEverybodyIn, "test_no_more_connections_than_allowed", {}, "4 connections are allowed"),
    (broken.WaitsForEver, "test_who_says_no_more_is_hung_up_on", {"part": 0.5}, "must be disconnected"),
    (broken.KeepsEverything, "test_no_request_is_endless", {}, "size must be limited"),
    (broken.ReadsAnyLength, "test_no_value_of_any_length_is_held", {}, "must not be read into memory"),
    (
        broken.SkipsDeletions,
        "test_a_watch_tells_every_change_in_order",
        {},
        "every change once, in order, and in full",
    ),
    (
        broken.RepeatsAfterResuming,
        "test_a_watch_resumes_where_it_ended",
        {},
        "every change once, in order, and in full",
    ),
    (broken.WatchesEndSilently, "test_a_watch_that_falls_behind_is_told", {}, "must fail with Compacted, not"),
    (broken.ListensAfterStop, "test_a_stop_does_not_wait_for_those_who_want_nothing", {}, "nothing must listen"),
    (
        broken.CutsOffAtStop,
        "test_a_stop_finishes_what_is_under_way",
        {},
        "a stop must (wait for|finish) in-flight requests",
    ),
    (
        broken.WaitsForIdleClients,
        "test_a_stop_does_not_wait_for_those_who_want_nothing",
        {},
        "must not wait for clients",
    ),
    (broken.IgnoresItsDeadline, "test_a_stop_does_not_wait_for_ever", {}, "must end at its deadline"),
    (broken.LeavesATaskBehind, "test_a_stop_finishes_what_is_under_way", {}, "nothing must be left running"),
    (
        broken.StartsTooEarly,
        "test_clients_are_served_when_it_has_started",
        {},
        "must wait until the transport serves",
    ),
    (broken.StartsWithoutItsPort, "test_a_port_in_use_is_a_clear_error", {}, "must prevent the start"),
    (broken.ServesStrangers, "test_protection_keeps_strangers_out", {}, "credential; get was served"),
    (broken.IgnoresSecurity, "test_client_without_a_token_is_refused", {"setting": "access"}, "enforce access"),
    (broken.IgnoresSecurity, "test_client_without_a_token_is_refused", {"setting": "token_file"}, "enforce token"),
    (broken.IgnoresSecurity, "test_clear_text_client_is_refused", {}, "enforce tls_cert_file"),
    (broken.IgnoresClientCa, "test_client_without_a_certificate_is_refused", {}, "enforce tls_client_ca_file"),
    (broken.MakesUsersAdmins, "test_user_cannot_access_keys_of_another_user", {}, "with put a user changed"),
    (broken.LetsUsersReadEverything, "test_user_cannot_access_keys_of_another_user", {}, "with get a user read"),
    (broken.KeepsTheCallerInSelf, "test_concurrent_requests_keep_their_own_permissions", {}, "not in `self`"),
    (broken.DeduplicatesByContent, "test_repeated_write_is_applied_again", {}, "not be derived from its content"),
    (broken.LooksIntoTheStore, "test_it_opens_no_storage", {}, "nothing of its store but Store"),
]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:loop is closed:ResourceWarning")  # connections that one of them left open
@pytest.mark.parametrize(("transport", "test", "arguments", "asked"), BROKEN, ids=[row[0].__name__ for row in BROKEN])
def test_contract_fails_for_a_broken_transport(
    transport: type[InProcessTransport],
    test: str,
    arguments: dict[str, Any],
    asked: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The test that states the broken sentence fails, and its message says what the contract asks."""
    for module in (runner, transport_kit):
        monkeypatch.setattr(module, "DEADLINE_S", 2.0)
    monkeypatch.setattr(transport_client, "ANSWER_S", 2.0)
    with pytest.raises(AssertionError, match=asked):
        _run(_contract(transport), test, tmp_path, arguments)


@pytest.mark.parametrize(
    ("said", "asked"),
    [
        ([Listener("reference", "127.0.0.1:1")], "must list the bound addresses"),
        ([], "must list the bound addresses"),
    ],
)
def test_contract_fails_for_wrongly_declared_listeners(said: list[Listener], asked: str, tmp_path: Path) -> None:
    """A port that is not bound, and one that is bound and kept quiet about."""
    plugin = replace(IN_PROCESS, listeners=lambda _settings: said)
    contract = type("Contract", (ReferenceContract,), {"plugin": plugin})()
    with pytest.raises(AssertionError, match=asked):
        _run(contract, "test_it_listens_where_it_says", tmp_path, {})


def test_contract_fails_if_a_listener_declared_protected_is_open(tmp_path: Path) -> None:
    """A listener that is called protected and serves everybody."""
    plugin = replace(IN_PROCESS, listeners=lambda settings: [Listener("reference", settings.bind, protected=True)])
    contract = type("Contract", (ReferenceContract,), {"plugin": plugin})()
    with pytest.raises(AssertionError, match="must require a credential; put was served"):
        _run(contract, "test_what_it_calls_protected_is", tmp_path, {})


@pytest.mark.parametrize("rounds", [["get"], ["status", "propose"], ["status"] * REFUSAL_ROUNDS_MAX])
def test_contract_fails_if_a_refused_request_reaches_the_store(tmp_path: Path, rounds: list[str]) -> None:
    """A worker's own request for the status excuses no other call, and no status in every round."""
    contract, asked = ReferenceContract(), iter(rounds)
    contract._send_without_credential = lambda served: served.store.asked.append((next(asked), {}))
    with contract.serving(tmp_path) as served, pytest.raises(AssertionError, match=f"reach the store.*{rounds[-1]}"):
        contract._assert_refused(served)


@pytest.mark.long
@pytest.mark.parametrize(
    ("program", "test", "asked"),
    [
        (
            "import subprocess, sys; subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(600)'])",
            "test_a_stop_does_not_wait_for_those_who_want_nothing",
            "nothing must be left running",
        ),
        ("import raftkv_storage_memory.memory_storage", "test_it_opens_no_storage", "must not open a storage engine"),
        (
            "import atexit, os; atexit.register(os._exit, 3)",
            "test_it_opens_no_storage",
            "must exit with status 0, not 3",
        ),
    ],
    ids=["leaves a process behind", "opens storage", "ends with an error"],
)
def test_contract_catches_a_misbehaving_transport_process(
    program: str, test: str, asked: str, tmp_path: Path
) -> None:
    """What only processes can do wrong."""
    _python, _m, module, *arguments = PROCESS.command(PROCESS.settings())
    run = f"import runpy; runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    plugin = replace(PROCESS, command=lambda _settings: [sys.executable, "-c", f"{program}; {run}", *arguments])
    contract = type("Contract", (ReferenceContract,), {"plugin": plugin})()
    with pytest.raises(AssertionError, match=asked):
        _run(contract, test, tmp_path, {})


def test_contract_passes_a_transport_that_refuses_to_start_with_user_authentication(tmp_path: Path) -> None:
    """It need not support users, if it does not start with them."""
    refusals = []

    class WithoutUsers(broken.IgnoresSecurity):
        def __init__(self, store: Any, settings: Any) -> None:
            refusals.append(settings.access)
            settings.tokens()

    _contract(WithoutUsers).test_client_without_a_token_is_refused(tmp_path, "access")
    assert refusals == ["names"]


@pytest.mark.parametrize(
    ("test", "arguments"),
    [
        ("test_what_was_sent_whole_is_proposed_once", {"when": "while it is under way"}),
        ("test_a_client_that_goes_away_in_the_middle", {}),
        ("test_no_request_is_endless", {}),
    ],
)
def test_contract_passes_a_transport_with_a_handshake(test: str, arguments: dict[str, Any], tmp_path: Path) -> None:
    """Replayed requests wait for the handshake, and a server may discard input after it has closed its side."""

    class Contract(ReferenceContract):
        has_handshake = True

        @classmethod
        def factory(cls):
            return WithHandshake

        def connect(self, address, *, credential):
            return ClientWithHandshake(address)

    _run(Contract(), test, tmp_path, arguments)


def test_permission_test_is_reported_as_unchecked_if_connect_with_token_is_missing(tmp_path: Path) -> None:
    """A test class of an earlier release passes, and its summary names the missing method."""
    contract = type("Old", (ReferenceContract,), {"connect_with_token": TransportContract.connect_with_token})()
    contract.test_user_cannot_access_keys_of_another_user(tmp_path)
    assert "implement `connect_with_token`" in contract.unchecked


@pytest.mark.parametrize("setting", ["token_file", "access"])
@pytest.mark.parametrize("transport", [broken.LogsRequests, broken.PrintsRequests])
def test_contract_fails_for_a_transport_that_logs_tokens(transport, setting, tmp_path):
    """It finds a token in a debug record and in printed text, and leaves the logging of the tests as it was."""
    root = logging.getLogger()
    before = (root.level, [*root.handlers], structlog.get_config())
    with pytest.raises(AssertionError, match="must never log a token"):
        _contract(transport).test_tokens_are_not_logged(tmp_path, setting)
    assert (root.level, root.handlers, structlog.get_config()) == before


@pytest.mark.long
def test_contract_fails_for_a_worker_process_that_logs_tokens(tmp_path):
    """Workers run at the level `debug` in this test, and their output is searched."""
    plugin = in_workers(PROCESS.settings, load="tests.testing.broken_transports:LogsRequests")
    contract = type("Contract", (ReferenceContract,), {"plugin": plugin})()
    with pytest.raises(AssertionError, match="must never log a token"):
        contract.test_tokens_are_not_logged(tmp_path, "token_file")


def test_contract_ignores_tokens_that_never_reach_a_nodes_log(tmp_path):
    """The node masks a field named `token`, and what the test's client logs is not the transport's output."""

    class LogsMaskedField(ReferenceTransport):
        def token(self, request):
            structlog.get_logger("mine").info("request", token=request["token"])
            return super().token(request)

    def connect_and_log(_self, address, token):
        logging.getLogger("client").info("sending %s", token)
        return ReferenceClient(address, token)

    contract = type("Contract", (type(_contract(LogsMaskedField)),), {"connect_with_token": connect_and_log})()
    contract.test_tokens_are_not_logged(tmp_path, "token_file")
    assert contract.unchecked == ""


def test_log_is_reported_as_unchecked_if_connect_with_token_is_missing(tmp_path):
    """A test class of an earlier release passes, and its summary names the missing method."""
    contract = type("Old", (ReferenceContract,), {"connect_with_token": TransportContract.connect_with_token})()
    contract.test_tokens_are_not_logged(tmp_path, "token_file")
    assert "no token is logged: implement `connect_with_token`" in contract.unchecked


def test_unclaimed_operations_are_not_tested() -> None:
    """Tests of what a protocol does not offer do not exist for it, and are no skips."""
    little = type("Little", (ReferenceContract,), {"claims": frozenset({"delete"})})
    assert little.test_a_watch_resumes_where_it_ended is None
    assert little.test_a_removed_key_is_gone is not None
    assert [operation.name for operation in little().operations()] == ["put", "get", "delete"]


class SilentClient(ReferenceClient):
    """Of a protocol whose answers tell no revision."""

    def put(self, key: bytes, value: bytes) -> None:
        super().put(key, value)


def test_contract_allows_responses_without_revisions_only_if_tells_revisions_is_false(tmp_path: Path) -> None:
    """If the test class says so; else it is a fault."""
    body = {"connect": lambda _self, address, credential: SilentClient(address), "claims": frozenset()}
    silent = type("Silent", (ReferenceContract,), {**body, "tells_revisions": False})()
    _run(silent, "test_clients_are_served_when_it_has_started", tmp_path / "silent", {})
    with pytest.raises(AssertionError):
        _run(type("Not", (ReferenceContract,), body)(), "test_clients_are_served_when_it_has_started", tmp_path, {})


def test_contract_allows_a_protocol_with_restricted_keys(tmp_path: Path) -> None:
    """A protocol that cannot say every key is tried with those that it can."""
    words = _contract(broken.DecodesKeys)
    words.keys = r"[a-z]+"
    _run(words, "test_every_key_is_a_key_of_its_own", tmp_path, {})


def test_custom_operations_are_tested() -> None:
    """After those that can be claimed."""
    swap = Operation("swap", None, True, lambda client: client.put(b"a", b"b"))
    own = type("Own", (ReferenceContract,), {"own_operations": (swap,)})()
    assert own.operations()[-1] == own.operations(writes_only=True)[-1] == swap


def test_unknown_operation_claim_is_refused() -> None:
    """A misspelt claim would leave tests out in silence."""
    with pytest.raises(TypeError, match=r"unknown capabilities .*'wach'.*; known: delete"):
        type("Misspelt", (ReferenceContract,), {"claims": frozenset({"wach"})})


@pytest.mark.long
def test_transport_subprocess_imports_no_test_library() -> None:
    """Client and reference are imported by processes that have only the core."""
    program = "import sys, tests.testing.reference_transport; print('pytest' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT)
    assert done.stdout.strip() == "False"
