"""Write checks see every put before it is proposed, guard their rules, and never call an applied write refused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftkv_core import (
    ConfigError,
    ConsensusPlugin,
    Listener,
    TransportPlugin,
    WriteCheck,
    WriteCheckPlugin,
    commands,
)
from raftkv_core.commands import Status, op_add, op_delete, op_put, op_txn, put, txn
from raftkv_core.commands.principal import as_principal, encode_principal
from raftkv_core.config import load_config
from raftkv_core.errors import OutcomeUnknown, PluginError, RequestError, Unavailable
from raftkv_server.auth import Administration
from raftkv_server.frontend import write_check_rules
from raftkv_server.frontend.write_checks import WriteChecks
from raftkv_server.fsm.user_records import decode_users
from raftkv_server.locks import Claims, HolderInfo
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.registry import registry_of
from raftkv_testing.write_check import WriteCheckContract
from tests.support.loops import on_a_loop

LEASE = 0xABC


class Words(WriteCheck):
    """The rule `rules/P` names a value that keys under P must not have."""

    prefixes: tuple[bytes, ...] = ()
    rules_prefix = b"rules/"

    def __init__(self, store: Any, settings: Any) -> None:
        super().__init__(store, settings)
        self.seen: list[tuple[str, bytes, bytes]] = []

    def use_rules(self, rules: Mapping[bytes, bytes]) -> None:
        self.rules, self.prefixes = rules, tuple(rules)
        assert b"unusable" not in rules

    async def check(self, caller: str, key: bytes, value: bytes) -> str:
        self.seen.append((caller, key, value))
        if value == b"raise":
            raise OutcomeUnknown("of the check's own request")
        if value == b"hang":
            await asyncio.Event().wait()
        if value == b"false":
            return False  # type: ignore[return-value]
        return "bad word" if any(key.startswith(p) and value == word for p, word in self.rules.items()) else ""


class Worker:
    """One worker's checks, on a store that several may share."""

    def __init__(self, store: MachineStore | None = None) -> None:
        if store is None:
            store = MachineStore()
            store.facts["write_checks"] = {"words": ""}
            store.put(b"rules/flags/", b"bad")
            store.apply(commands.lease_grant(LEASE, 60_000))
        self.store, self.check = store, Words(store, None)
        self.propose = WriteChecks(store, store.propose, {"words": self.check}, store.recall, timeout_s=60.0).propose

    async def refusal(self, command: bytes, **options: Any) -> RequestError:
        """Return the error of a command, which must have changed nothing."""
        revision = self.store.revision
        with pytest.raises(RequestError) as raised:
            await self.propose(command, **options)
        assert (raised.value.outcome, self.store.revision) == ("not_applied", revision)
        return raised.value

    async def applies(self, command: bytes) -> None:
        assert (await self.propose(command)).status == Status.OK

    async def user(self, name: str, **rights: Any) -> Callable[[bytes], bytes]:
        """Add a user, and return what marks a command as that user's."""
        await Administration(self.store).add(name, **rights)
        version = decode_users((await self.store.names()).row)[1][name].rights_version
        return lambda command: as_principal(encode_principal(name, version), command)


@pytest.fixture(autouse=True)
def short_trust(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_check_rules, "TRUST_S", 0.05)


BAD = op_put(b"flags/a", b"bad")
WAYS = {
    "put": put(b"flags/a", b"bad"),
    "long key": put(b"flags/" + b"a" * 300, b"bad"),
    "attributes": put(b"flags/a", b"bad", attributes={"a": "b"}),
    "lease": put(b"flags/a", b"bad", lease=LEASE),
    "ttl": put(b"flags/a", b"bad", ttl_ms=5_000),
    "idempotent": put(b"flags/a", b"bad", idempotency_key=b"k"),
    "sequenced": put(b"flags/a", b"bad", idempotency_key=b"k;turn=1"),
    "then": txn([], [op_put(b"other", b"1"), BAD]),
    "else": txn([], [], [BAD]),
    "late in many": txn([], [*(op_put(b"flags/%d" % number, b"1") for number in range(100)), BAD]),
    "nested": txn([], [op_txn([], [], [op_txn([], [BAD])])]),
    "strict": txn([], [BAD], is_strict=True),
    "keeping": txn([], [commands.op_put_keeping(b"flags/a", b"bad", lease=None)]),
    "shaped like a claim": put(b"flags/a/%x" % LEASE, b"bad", lease=LEASE),
    "shaped like a claim with a new lease": txn([], [op_put(b"flags/a/42", b"bad", lease=0x42, ttl_ms=5_000)]),
    "add": commands.add(b"flags/a", 1),
    "add in a transaction": txn([], [op_add(b"flags/a", 1)]),
}


@pytest.mark.parametrize("way", WAYS)
@on_a_loop
async def test_every_command_that_sets_a_key_is_checked(way: str) -> None:
    """It makes no difference who sends the command, or whether the worker has loaded its rules already."""
    worker = Worker()
    as_ann = await worker.user("ann", write=["*"])
    for command in (WAYS[way], WAYS[way], as_ann(WAYS[way])):
        error = await worker.refusal(command)
        assert (error.code, error.retryable) == ("check_refused", False)
        assert str(error).startswith("the check 'words' refuses 'flags/a")
    assert {caller for caller, *_ in worker.check.seen} == (set() if "add" in way else {"", "ann"})


@on_a_loop
async def test_write_check_is_skipped_for_deletes_lock_claims_and_keys_outside_its_prefixes() -> None:
    """A claim of etcd's locks is empty, and ours describes the holder."""
    worker = Worker()
    worker.store.put(b"flags/a", b"bad")
    for command in (
        *(put(key, b"bad") for key in (b"flags", b"flags0", b"a", b"\xff")),
        commands.add(b"counter", 1),
        put(b"flags/lock/%x" % LEASE, b"", lease=LEASE),
        txn([], [commands.op_put_keeping(b"flags", None, lease=LEASE)]),
        commands.delete(b"flags/", b"flags0"),
    ):
        await worker.applies(command)
    worker.store.propose = worker.propose  # type: ignore[method-assign,assignment]
    await Claims(worker.store, b"flags").claim("lock", HolderInfo("\u00e9", "10.0.0.5", shared=True), ttl_ms=5_000)
    assert worker.check.seen == []


@on_a_loop
async def test_value_that_only_resembles_a_lock_claim_is_still_checked() -> None:
    """A value that only resembles a holder's is checked."""
    worker, key = Worker(), b"flags/%x" % LEASE
    values = [b"{}", b'{"address":"a"}', b'{"request":"r","percent":150}', b'{"request":"r","request":"s"}']
    for value in (*values, b""):
        await worker.applies(put(key, value, lease=LEASE))
    assert [value for *_, value in worker.check.seen] == values
    error = await worker.refusal(txn([], [commands.op_put_keeping(key, None, lease=0)]))
    assert (error.code, "send the value too" in str(error)) == ("check_refused", True)


@pytest.mark.parametrize("lease", [{}, {"lease": 0x99, "ttl_ms": 60_000}])
@on_a_loop
async def test_lock_claim_that_overwrites_an_ordinary_key_is_checked(lease: dict[str, Any]) -> None:
    """A client that chooses its lease's id cannot empty a key whose name ends with that number."""
    worker, key = Worker(), b"flags/%x" % LEASE
    worker.store.put(b"rules/flags/", b"")
    await worker.applies(put(key, b"precious", **lease))
    for command in (put(key, b"", lease=LEASE), txn([], [commands.op_put_keeping(key, b"", lease=LEASE)])):
        assert (await worker.refusal(command)).code == "check_refused"
    await worker.applies(put(b"flags/lock/%x" % LEASE, b"", lease=LEASE))


@on_a_loop
async def test_txn_that_puts_and_deletes_a_key_skips_the_write_check_only_in_an_empty_store() -> None:
    """etcd's transport makes the first revision with a key that it deletes again."""

    class Nothing(WriteCheck):
        async def check(self, caller: str, key: bytes, value: bytes) -> str:
            return "no"

    store, first = MachineStore(), txn([], [op_put(b"k", b""), op_delete(b"k")])
    propose = WriteChecks(
        store, store.propose, {"nothing": Nothing(store, None)}, store.recall, timeout_s=60.0
    ).propose
    assert (await propose(first)).revision == 1
    with pytest.raises(RequestError, match="refuses 'k': no"):
        await propose(first)


@pytest.mark.parametrize("value", [b"raise", b"hang", b"false"])
@on_a_loop
async def test_crashing_check_rejects_the_write(value: bytes, caplog: pytest.LogCaptureFixture) -> None:
    """The log has the cause, and the next put is checked as usual."""
    worker = Worker()
    worker.check.prefixes, worker.check.rules_prefix = (b"flags/",), b""
    worker.check.rules = {}
    worker.propose = WriteChecks(
        worker.store, worker.store.propose, {"words": worker.check}, worker.store.recall, timeout_s=60.0
    ).propose
    error = await worker.refusal(put(b"flags/a", value), timeout_s=0.01 if value == b"hang" else None)
    assert (error.code, error.retryable) == (("check_late", True) if value == b"hang" else ("check_failed", False))
    assert "write check 'words'" in caplog.text
    await worker.applies(put(b"flags/a", b"good"))


@on_a_loop
async def test_worker_refuses_writes_until_its_rules_are_loaded() -> None:
    """It cannot know which keys they concern."""
    worker = Worker()
    worker.store.error = Unavailable("no leader")
    assert (await worker.refusal(put(b"other", b"1"))).retryable


@on_a_loop
async def test_invalid_rule_blocks_only_the_keys_that_its_write_check_covers() -> None:
    """This holds even in a worker that never saw valid rules. Rules stay writable, and `doctor` reports the rule."""
    worker = Worker()
    worker.store.put(b"rules/unusable", b"")
    for key in (b"other", b"rules/unusable"):
        await worker.applies(put(key, b"1"))
    assert (await worker.refusal(put(b"flags/a", b"1"))).code == "check_failed"
    assert [each.check for each in worker.store.findings["write_check.words"]] == ["check_rules"]
    await worker.applies(commands.delete(b"rules/unusable"))
    await worker.applies(put(b"flags/a", b"1"))
    assert not worker.store.findings["write_check.words"]


@on_a_loop
async def test_write_check_can_inspect_deletes() -> None:
    """The check sees deletes in ranges and nested branches, but not those of other keys, rules or lock claims."""

    class Keeps(Words):
        async def check_delete(self, _caller: str, start: bytes, end: bytes | None) -> str:
            return f"{start!r} to {end!r}"

    worker = Worker()
    worker.propose = WriteChecks(
        worker.store, worker.store.propose, {"words": Keeps(worker.store, None)}, worker.store.recall, timeout_s=60.0
    ).propose
    assert "b'a' to b'g'" in str(await worker.refusal(commands.delete(b"a", b"g")))
    await worker.refusal(txn([], [], [op_txn([], [op_delete(b"flags/a")])]))
    await worker.applies(put(b"flags/%x" % LEASE, b"", lease=LEASE))
    for key in (b"flags/%x" % LEASE, b"other", b"rules/flags/", b"flags/a"):
        await worker.applies(commands.delete(key))


@on_a_loop
async def test_invalid_check_prefixes_are_reported_at_start() -> None:
    """Bytes in place of a tuple are an easy mistake."""
    store = MachineStore()
    check = Words(store, None)
    check.prefixes = b"flags/"  # type: ignore[assignment]
    with pytest.raises(PluginError, match="must be a tuple of bytes"):
        WriteChecks(store, store.propose, {"words": check}, store.recall, timeout_s=1.0)


@pytest.mark.parametrize("key", [b"k", b"k;turn=1"])
@pytest.mark.parametrize("name", ["", "ann"])
class TestRetries:
    """The first attempt passed, and a rule was set before the second."""

    async def begin(self, name: str, key: bytes) -> tuple[Worker, bytes]:
        worker, command = Worker(), put(b"flags/a", b"bad", idempotency_key=key)
        return worker, (await worker.user(name, write=["*"]))(command) if name else command

    @on_a_loop
    async def test_retry_of_an_applied_write_gets_its_original_response(self, name: str, key: bytes) -> None:
        """The command itself is not proposed: its key could expire before it arrives."""
        worker, command = await self.begin(name, key)
        first = worker.store.apply(command)
        worker.store.put(b"later", b"1")
        again = await worker.propose(command)
        assert (again.status, again.revision, again.replayed) == (Status.OK, first.revision, True)
        assert command not in worker.store.commands

    @on_a_loop
    async def test_delayed_copy_of_a_refused_write_is_not_applied(self, name: str, key: bytes) -> None:
        """The copy arrives after the refusal, and finds its idempotency key used up."""
        worker, command = await self.begin(name, key)
        await worker.refusal(command)
        assert worker.store.apply(command).status == Status.IDEMPOTENCY_MISMATCH
        assert worker.store.value(b"flags/a") is None

    @on_a_loop
    async def test_retry_with_an_expired_idempotency_key_has_an_unknown_outcome(self, name: str, key: bytes) -> None:
        """The key expires just after it has shown that an attempt was applied."""
        worker, command = await self.begin(name, key)
        worker.store.apply(command)
        checks = WriteChecks(
            worker.store,
            worker.store.propose,
            {"words": worker.check},
            lambda _command: asyncio.sleep(0),
            timeout_s=60.0,
        )
        with pytest.raises(OutcomeUnknown, match="an earlier attempt may have been applied"):
            await checks.propose(command)


class TestRules:
    @on_a_loop
    async def test_new_rule_is_enforced_by_other_workers_as_soon_as_its_put_returns(self) -> None:
        """The other worker has just read the old rules."""
        one = Worker()
        other = Worker(one.store)
        await other.applies(put(b"new/a", b"bad"))
        await one.applies(put(b"rules/new/", b"bad"))
        await other.refusal(put(b"new/a", b"bad"))

    @on_a_loop
    async def test_write_check_does_not_read_the_store_while_its_rules_are_cached(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """So the delete of a rule waits for all copies, like its put."""
        monkeypatch.setattr(write_check_rules, "TRUST_S", 3_600.0)
        worker = Worker()
        await worker.applies(put(b"flags/a", b"1"))
        worker.store.reset()
        for key in (b"flags/a", b"other"):
            await worker.applies(put(key, b"2"))
        assert [what for what, _options in worker.store.asked] == ["propose", "propose"]
        monkeypatch.setattr(write_check_rules.CheckRules, "spread", spread := AsyncMock())
        await Worker(worker.store).applies(commands.delete(b"", b""))
        spread.assert_awaited_once()

    @on_a_loop
    async def test_rules_are_read_in_pages(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The last one counts too."""
        monkeypatch.setattr(write_check_rules, "_PAGE_KEYS", 2)
        monkeypatch.setattr(write_check_rules, "QUICK_ROWS", 2)
        worker = Worker()
        for prefix in (b"f", b"x", b"y", b"z"):
            worker.store.put(b"rules/" + prefix, b"no")
        for key in (b"z1", b"fz", b"flags/a"):
            await worker.refusal(put(key, b"no"))

    @on_a_loop
    async def test_only_an_admin_changes_a_rule(self) -> None:
        """A right on all keys is not enough, by any command. Ranges beside the rules can be deleted."""
        worker = Worker()
        as_ann, as_root = await worker.user("ann", write=["*"]), await worker.user("root", admin=True)
        for command in (
            put(b"rules/flags/", b"x"),
            put(b"rules/x/%x" % LEASE, b"x", lease=LEASE),
            commands.add(b"rules/x", 1),
            txn([], [], [commands.op_put_keeping(b"rules/flags/", None, lease=LEASE)]),
            commands.delete(b"rules/flags/"),
            *(commands.delete(*ends) for ends in ((b"", b""), (b"a", b"rules/g"), (b"rules/a", b"z"))),
            txn([], [op_txn([], [commands.op_delete_range(b"r", b"s")])]),
        ):
            assert (await worker.refusal(as_ann(command))).code == "forbidden", command
        for ends in ((b"a", b"rules/"), (b"rules0", b""), (b"rules", None)):
            await worker.applies(as_ann(commands.delete(*ends)))
        await worker.applies(as_root(put(b"rules/flags/", b"x")))
        await worker.applies(as_root(commands.delete(b"rules/flags/")))

    @on_a_loop
    async def test_rule_cannot_be_attached_to_a_lease(self) -> None:
        """Its end would remove the rule, and a claim would pass unchecked."""
        error = await Worker().refusal(put(b"rules/x/%x" % LEASE, b"x", lease=LEASE))
        assert "without a lease" in str(error)

    @on_a_loop
    async def test_rule_change_is_refused_unless_every_member_runs_the_check(self) -> None:
        """One has another check, one is of an older release, and one is away. The last does not prevent a removal,
        and none prevents a delete where there are no rules."""
        worker = Worker()
        own = {**await worker.store.status(), "members": [{"node_id": f"node{n}"} for n in range(1, 5)]}
        statuses = {"node1": own, "node2": {"write_checks": {"other": ""}}, "node3": {"role": "follower"}}
        worker.store.statuses = lambda: asyncio.sleep(0, statuses)  # type: ignore[method-assign]
        error = await worker.refusal(put(b"rules/x", b"x"))
        assert (error.code, "node2, node3, node4." in str(error)) == ("check_missing", True)
        for command in (commands.delete(b"rules/flags/"), commands.delete(b"", b"")):
            assert "node2, node3." in str(await worker.refusal(command))
        statuses.update(node2=own, node3={})
        await worker.applies(commands.delete(b"rules/flags/"))
        statuses.update(node3={"role": "follower"})
        await worker.applies(commands.delete(b"", b""))

    @on_a_loop
    async def test_unreachable_observer_does_not_block_a_rule_change(self) -> None:
        """A node that is being added does not block it either. An observer that responds must run the check."""
        worker = Worker()
        roles = {"node1": "leader", "node2": "observer", "node3": "learner"}
        members = [{"node_id": node_id, "role": role} for node_id, role in roles.items()]
        statuses = {"node1": {**await worker.store.status(), "members": members}}
        worker.store.statuses = lambda: asyncio.sleep(0, statuses)  # type: ignore[method-assign]
        await worker.applies(put(b"rules/x", b"x"))
        statuses["node2"] = {"write_checks": {}}
        assert "node2." in str(await worker.refusal(put(b"rules/y", b"y")))

    @on_a_loop
    async def test_rule_change_is_refused_while_members_are_unknown(self) -> None:
        """It cannot tell whether they run the check."""
        worker = Worker()
        statuses = {"node1": {**await worker.store.status(), "members": []}}
        worker.store.statuses = lambda: asyncio.sleep(0, statuses)  # type: ignore[method-assign]
        for command in (put(b"rules/x", b"x"), commands.delete(b"rules/flags/")):
            error = await worker.refusal(command)
            assert (error.code, error.outcome, error.retryable) == ("unavailable", "not_applied", True)


WORDS = WriteCheckPlugin("words", f"{__name__}:Words")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"transport.use": "inside"}, "transport 'inside' runs in the node's process"),
        ({"consensus.use": "open"}, "consensus.open accepts unchecked writes at 127.0.0.1:50052"),
    ],
)
def test_write_path_that_bypasses_checks_is_refused(options: dict[str, str], message: str) -> None:
    """Without a check, the same configuration is fine."""
    listener = Listener("propose", "127.0.0.1:50052", protected=True)
    engine = ConsensusPlugin("open", "a:B", lambda _settings: frozenset(), listeners=lambda _settings: [listener])
    registry = registry_of(WORDS, engine, TransportPlugin("inside", load="a:B"))
    load_config(None, environ={}, options=options, registry=registry)
    with pytest.raises(ConfigError, match=message):
        load_config(None, environ={}, options={**options, "write_check.use": "words"}, registry=registry)


class TestContract(WriteCheckContract):
    plugin = WORDS
    rules = {b"flags/": b"bad"}  # noqa: RUF012
    accepted = ((b"flags/a", b"good"),)
    refused = ((b"flags/a", b"bad"),)

    def test_contract_suite_catches_a_faulty_write_check(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """This check decodes values without care, and refuses none."""

        async def check(_self: Any, _caller: str, _key: bytes, value: bytes) -> str:
            return value.decode()[:0]

        monkeypatch.setattr(Words, "check", check)
        with pytest.raises(AssertionError, match="gets accepted"):
            self.test_each_put_gets_its_own_verdict()
        with pytest.raises(AssertionError, match="the check fails for"):
            self.test_any_bytes_get_a_verdict()
