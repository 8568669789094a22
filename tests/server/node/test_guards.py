"""Each guard against each described operation, on a whole node. A new operation is tested here without a change."""

from __future__ import annotations

import json
import runpy
from collections import defaultdict
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from raftkv_core import commands
from raftkv_core.commands import MovedKey, Status
from raftkv_core.commands.row_encoding import user_key
from raftkv_core.commands.typed import TYPES
from raftkv_core.commands.typed.base import Growth, Sender
from raftkv_core.commands.typed.cluster import AdminOperation
from raftkv_core.commands.typed.keys import Add, KeyWrite
from raftkv_core.commands.typed.migration import Move, MoveCopy
from raftkv_core.config import LimitSettings, SecuritySettings
from raftkv_core.errors import InvalidRequest, NoSpace, RequestError
from raftkv_core.interfaces.extensions import WriteCheck
from raftkv_core.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from raftkv_server.auth import Access, Forbidden
from raftkv_server.auth.caller_permissions import Caller, Validity
from raftkv_server.auth.required_permissions import check_command, key_of_put
from raftkv_server.frontend.worker import SocketStore
from raftkv_server.frontend.write_checks import WriteChecks
from raftkv_server.fsm import operations
from raftkv_server.fsm.leases import lease_key
from raftkv_server.fsm.parsed_command import Command
from raftkv_server.fsm.size_limits import LONG_KEYS
from raftkv_server.fsm.storage.buffer import WriteBuffer
from raftkv_server.fsm.user_records import User
from raftkv_server.rates.costs import cost_of
from raftkv_testing.in_memory_store import MachineStore
from tests.server.fsm.checks import Pending, check_invariants
from tests.support.operations import KEY, LEASE, SECOND_KEY, encode, example_of
from tests.support.waiting import until

OF_CLIENTS = [kind for kind in TYPES.values() if kind.sender is not Sender.NODE]
OF_NODES = [kind for kind in TYPES.values() if kind.sender is Sender.NODE]
ON_KEYS = [kind for kind in OF_CLIENTS if example_of(kind).key_operations()]
WRITING = [kind for kind in ON_KEYS if any(each.writes for each in example_of(kind).key_operations())]
SETTING = [kind for kind in WRITING if any(isinstance(each, KeyWrite) for each in example_of(kind).key_operations())]
KEYS = (commands.put(KEY, b"1"), commands.put(SECOND_KEY, b"22"))
BEFORE = (commands.format_10(), *KEYS, commands.lease_grant(LEASE, 60_000))
MOVED = [MovedKey(KEY, b"1", 0, 1, 1, 1), MovedKey(SECOND_KEY, b"22", 0, 2, 2, 1)]
BEFORE_A_MOVE = (commands.format_10(), commands.move_copy("ann", 3, MOVED, is_last=True))
"""The operations of a move need a store that follows another, and that refuses all others."""


@pytest.fixture
def prepared(start_node):
    """`async with prepared() as node`: a node that has the examples' keys and lease."""

    @asynccontextmanager
    async def prepare(before=BEFORE, **sections):
        async with start_node(**sections) as node:
            for command in before:
                assert (await node.store.propose(command)).status == Status.OK
            yield node

    return prepare


def prepared_store(kind):
    store = MachineStore()
    for command in BEFORE_A_MOVE if issubclass(kind, Move) else BEFORE:
        store.apply(command)
    return store


async def refusal_of(store, operation):
    """Return the error of an operation; None if it reached apply."""
    try:
        await store.propose(encode(operation))
    except RequestError as error:
        return error
    return None


def key_arguments(kind):
    """Return the names of the arguments that the description takes for keys."""
    usual = example_of(kind)
    keys = [each.key for each in (*usual.key_operations(), *usual.all_compares())]
    return [name for name in kind.__struct_fields__ if getattr(usual, name) in keys]


def with_large_arguments(kind, size):
    """Return an example whose arguments of bytes, other than keys, have this size."""
    usual, keys = example_of(kind), key_arguments(kind)
    names = [name for name in kind.__struct_fields__ if name not in keys and type(getattr(usual, name)) is bytes]
    return example_of(kind, **dict.fromkeys(names, b"1" * size)) if names else None


def events_of_keys(kind):
    """Return "put" or "delete" for each write of the example."""
    writes = [each for each in example_of(kind).key_operations() if each.writes]
    return sorted("put" if isinstance(each, KeyWrite) else "delete" for each in writes)


@pytest.mark.parametrize("kind", [kind for kind in TYPES.values() if kind is not MoveCopy])  # it leaves no history
def test_operation_changes_only_its_declared_keys(run, kind):
    """Only keys declared as written change, to the stated values, and the store grows only if declared."""

    async def scenario():
        store, operation = prepared_store(kind), example_of(kind)
        store.apply(commands.put(b"other", b"1"))
        revision = store.revision
        outcome = store.apply(encode(operation))
        writes = {each.key: each for each in operation.key_operations() if each.writes}
        assert outcome.status == Status.OK or not writes
        changes = (await store.changes(revision)).changes if store.revision > revision else []
        assert {each.key for each in changes} == writes.keys()
        for change in changes:
            write = writes[change.key]
            assert isinstance(write, KeyWrite) == (change.record is not None)
            if change.record is not None:
                assert write.new_value() in (None, change.record.value)
                assert operation.growth() is Growth.DATA

    run(scenario())


@pytest.mark.parametrize("leased", [(), (KEY,), (SECOND_KEY,), (KEY, SECOND_KEY)], ids=repr)
@pytest.mark.parametrize("kind", TYPES.values())
def test_an_operation_keeps_the_invariants_of_the_store(run, kind, leased):
    """Whichever of its keys have a lease, none can outlive it, and counters and digests fit the rows."""

    async def scenario():
        store, lease = prepared_store(kind), LEASE + 2
        if issubclass(kind, Move):
            store = MachineStore()
            keys = [each._replace(lease=lease if each.key in leased else 0) for each in MOVED]
            setup = [commands.format_10(), commands.move_copy("ann", 3, keys, is_last=True)]
        else:
            setup = [commands.lease_grant(lease, 60_000), *(commands.put(key, b"1", lease=lease) for key in leased)]
        assert not any(store.apply(each).status for each in setup)
        store.apply(encode(example_of(kind)))
        check_invariants(Pending(store._machine))

    run(scenario())


@pytest.mark.parametrize("kind", OF_CLIENTS)
def test_operation_reads_only_its_declared_keys(run, kind, monkeypatch):
    """Its sender could otherwise learn or copy a value that it has no right to read. The same holds for leases, whose
    rows a damaged member checks first."""
    read, get, scan = defaultdict(list), WriteBuffer.get, WriteBuffer._scan_keys

    def recording_get(buffer, table, key):
        read[table].append(key)
        return get(buffer, table, key)

    def recording_scan(buffer, start, end):
        read["kv"].append(start)
        return scan(buffer, start, end)

    async def scenario():
        store, operation = prepared_store(kind), example_of(kind)
        monkeypatch.setattr(WriteBuffer, "get", recording_get)
        monkeypatch.setattr(WriteBuffer, "_scan_keys", recording_scan)
        store.apply(encode(operation))
        for key in map(user_key, read["kv"]):
            assert any(start <= key < (end or b"\xff") for start, end in operation.ranges()), key
        assert {*read["lease"]} <= {*map(lease_key, operation.named_leases())}

    run(scenario())


def caller_with(**rights):
    return Caller(Validity(0), "ann", User(1, **rights))


@pytest.mark.parametrize("kind", TYPES.values())
def test_each_operation_requires_its_declared_permissions(kind):
    """Reading a key is not enough to write it, and no right on keys allows what admins and nodes send."""
    command = Command(encode(example_of(kind)))
    is_for_users = kind.sender not in (Sender.ADMIN, Sender.NODE)
    for rights, is_allowed in (
        ({"write": ("app/*",)}, is_for_users),
        ({"write": ("other",), "read": ("*",)}, is_for_users and kind not in WRITING),
        ({"write": ("other",)}, is_for_users and kind not in ON_KEYS),
    ):
        if is_allowed:
            check_command(caller_with(**rights), command)
        else:
            with pytest.raises(Forbidden):
                check_command(caller_with(**rights), command)


@pytest.mark.parametrize("kind", OF_CLIENTS)
def test_every_command_counts_towards_rate_limits(kind):
    """`top` lists it under its first key."""
    operation = example_of(kind)
    cost, keys = cost_of(Command(encode(operation))), [each.key for each in operation.key_operations()]
    assert (cost.writes, cost.key) == (len(events_of_keys(kind)) or 1, keys[0] if keys else b"")


@pytest.mark.parametrize("kind", TYPES.values())
def test_command_weight_is_at_least_its_number_of_keys(kind):
    """A command weighs at least one for each key that it names."""
    operation = example_of(kind)
    assert operation.weight() >= max(1, len(operation.key_operations()))


def test_key_of_put_returns_a_key_only_for_put_commands():
    """All other commands are parsed for rights and write checks."""
    assert [kind.__name__ for kind in TYPES.values() if key_of_put(encode(example_of(kind)))] == ["Put"]


class Frozen(WriteCheck):
    prefixes = (b"app/",)

    async def check(self, caller, key, value):
        return "it is frozen"

    async def check_delete(self, caller, start, end):
        return "it is frozen"


@pytest.mark.parametrize("kind", WRITING)
def test_write_checks_see_every_write(run, kind):
    """A check that refuses all values and deletes keeps its keys as they are."""

    async def scenario():
        store = prepared_store(kind)
        checks = WriteChecks(store, store.propose, {"frozen": Frozen(store, None)}, store.recall, timeout_s=60.0)
        assert (await refusal_of(checks, example_of(kind))).code == "check_refused"
        assert not store.commands

    run(scenario())


@pytest.mark.parametrize("kind", WRITING)
def test_write_checks_get_no_argument_of_the_wrong_type(run, kind):
    """The sender of such a command, or of its preview, hears that it is malformed."""

    async def scenario():
        store = prepared_store(kind)
        store.checks = WriteChecks(
            store, store.propose, {"frozen": Frozen(store, None)}, store.recall, timeout_s=60.0
        )
        store.propose = store.checks.propose
        admin = Access(store).door().enter(b"")
        for name in kind.__struct_fields__:
            command = encode(example_of(kind, **{name: 1.5}))
            for send in (store.propose, admin.propose, admin.preview):
                with pytest.raises(InvalidRequest, match="malformed command"):
                    await send(command)

    run(scenario())


@pytest.mark.parametrize("kind", SETTING)
def test_every_operation_that_sets_a_value_is_refused_when_over_quota(run, kind):
    """A value cannot grow under a full quota."""

    async def scenario():
        store = prepared_store(kind)
        store.apply(commands.put(KEY, b"9"))
        store.apply(commands.quota_set(KEY, bytes_max=len(KEY) + 1))
        assert store.apply(encode(example_of(kind))).status == Status.QUOTA_EXCEEDED

    run(scenario())


def test_operation_that_exceeds_the_value_size_limit_is_refused(run, monkeypatch):
    """The limit also applies to a value that is computed during apply."""

    def grow(context, add):
        context.keys.set(add.key, bytes(VALUE_BYTES_MAX + add.delta), 0, None)

    async def scenario():
        monkeypatch.setitem(operations.HANDLERS, Add.op, grow)
        store = MachineStore()
        assert [store.apply(commands.add(KEY, more)).status for more in (1, 0)] == [Status.TOO_LARGE, Status.OK]

    run(scenario())


def test_operation_without_an_apply_function_fails_at_import(monkeypatch):
    """The error names the class."""
    monkeypatch.setitem(TYPES, 127, Add)
    with pytest.raises(TypeError, match="no handler for Add; mark a function"):
        runpy.run_path(operations.__file__)


def test_admission_refuses_internal_commands(run, prepared):
    """Not even an admin may send it."""

    async def scenario():
        async with prepared() as node:
            for kind in OF_NODES:
                assert (await refusal_of(node.store, example_of(kind))).code == "internal_command", kind

    run(scenario())


def test_access_sends_commands_through_the_propose_method_of_a_store_wrapper(run, prepared):
    """A transport may pass `Access` an object that has its own `propose`, and the store's other attributes."""

    class Recording:
        def __init__(self, store):
            self.store, self.commands = store, []

        def __getattr__(self, name):
            return getattr(self.store, name)

        def propose(self, command, **options):
            self.commands.append(command)
            return self.store.propose(command, **options)

    async def scenario():
        async with prepared() as node:
            wrapped, sent = Recording(node.store), [commands.put(KEY, b"2"), commands.delete(KEY)]
            for command in sent:
                await Access(wrapped).door().enter(b"").propose(command)
            assert wrapped.commands == sent

    run(scenario())


def test_write_check_can_propose_its_own_unchecked_writes(run, prepared, layout):
    """Its own writes then pass no check, in a worker and in a node that is its own worker."""
    kept = []

    def make_checks(store, send):
        kept.append(store.propose)
        return WriteChecks(store, send, {"frozen": Frozen(store, None)}, store.recall, timeout_s=60.0)

    async def scenario():
        async with prepared() as node:
            node.parts.env = replace(node.parts.env, make_checks=make_checks)
            stores = node.parts._make_store(), SocketStore(node.parts.env.config, layout, make_checks)
            await stores[1].start()
            await until(lambda: stores[1]._client.connected)
            for store, propose in zip(stores, kept, strict=True):
                assert (await refusal_of(store, example_of(Add))).code == "check_refused"
                assert (await propose(commands.add(KEY, 1))).status == Status.OK
                await store.close()

    run(scenario())


def test_write_check_is_closed_only_once(run):
    """The check's store may be closed twice."""
    closed = []

    class Closing(Frozen):
        async def close(self):
            closed.append(self)

    async def scenario():
        store = MachineStore()
        checks = WriteChecks(store, store.propose, {"closing": Closing(store, None)}, store.recall, timeout_s=60.0)
        await checks.close()
        await checks.close()
        assert len(closed) == 1

    run(scenario())


def test_full_disk_refuses_only_operations_that_grow_the_store(run, prepared, monkeypatch):
    """Deletes and the commands of admins still pass."""

    async def scenario():
        async with prepared() as node:
            space = node.parts.writes.space
            monkeypatch.setattr(space, "growth_refused", lambda: "the disk is full")
            monkeypatch.setattr(space, "accepts_claims", lambda: False)
            for operation in map(example_of, OF_CLIENTS):
                space.may_refuse = True
                refusal = await refusal_of(node.store, operation)
                assert type(refusal) is (NoSpace if operation.growth() else type(None)), operation

    run(scenario())


def test_value_size_limit_applies_to_every_write_operation(run, prepared):
    """The limit applies whichever argument carries the bytes."""

    async def scenario():
        async with prepared(limits=LimitSettings(value_bytes=2_000, request_timeout_s=30.0)) as node:
            for operation in filter(None, (with_large_arguments(kind, 2_001) for kind in SETTING)):
                refusal = await refusal_of(node.store, operation)
                assert (type(refusal), refusal.code) == (InvalidRequest, "value_too_large"), operation.op

    run(scenario())


@pytest.mark.parametrize(("kind", "name"), [(kind, name) for kind in ON_KEYS for name in key_arguments(kind)])
def test_long_key_requires_raised_size_limits(run, kind, name):
    """Members whose storage cannot hold it are asked first."""

    async def scenario():
        store, key = MachineStore(), b"a" * (KEY_BYTES_MAX + 1)
        store.apply(encode(example_of(kind, **{name: key}, end=b"b")))
        assert store._machine.state.sizes == LONG_KEYS

    run(scenario())


@pytest.mark.parametrize("is_move", [False, True])
def test_the_audit_log_has_a_line_for_each_change(run, prepared, tmp_path, is_move):
    """Changes of chosen keys are logged whatever made them, and the commands of admins under their own names."""
    file = tmp_path / "audit.log"
    logged = [kind for kind in OF_CLIENTS if issubclass(kind, AdminOperation) and kind.audit_name]

    async def scenario():
        security = SecuritySettings(audit_file=str(file), audit_prefixes=["app/"])
        async with prepared(BEFORE_A_MOVE if is_move else BEFORE, security=security) as node:
            # The example of a copy would take the revision that the one of a replay needs.
            for kind in sorted(dict.fromkeys((*WRITING, *logged)), key=lambda kind: kind is MoveCopy):
                if issubclass(kind, Move) != is_move:
                    continue
                for command in (*KEYS, commands.name_add("ann", ["a*"], backup=True)):
                    await node.store.propose(command)
                known = file.read_text().count("\n")
                if (await node.store.propose(encode(example_of(kind)))).status == Status.OK or kind in WRITING:
                    events = [json.loads(line)["event"] for line in file.read_text().splitlines()[known:]]
                    of_keys = [] if kind is MoveCopy else events_of_keys(kind)  # like a restore, it has no changes
                    assert sorted(events) == sorted(filter(None, [kind.audit_name, *of_keys])), kind

    run(scenario())
