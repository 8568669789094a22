"""Executes commands. No other code changes the data.

`Applier.execute` depends only on the state, the command and the entry's term, not on a clock, random numbers or
configuration. A command either changes something and returns OK, returns OK without a change (a delete that finds no
key, a transaction without writes), or is refused and has no effect.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from inspect import isgeneratorfunction
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeVar

import msgpack

from raftkv_core.commands.decode import BadCommand, DecodedCommand, decode_command
from raftkv_core.commands.entries import NEWEST_FORMAT
from raftkv_core.commands.operations import NO_BASE, Base, Op, format_of
from raftkv_core.commands.principal import LABELS_FORMAT, split_principal, split_user, user_of
from raftkv_core.commands.records import (
    CHANGE_DELETE,
    CHANGE_KEY,
    CHANGE_OVERHEAD,
    CHANGE_PUT,
    KEY_PREFIX,
    KEYS_END,
    RECORD_HEAD,
    check_head,
    decode_record,
    encode_change,
    encode_pointer,
    encode_record,
    row_hash,
    table_key,
    user_key,
)
from raftkv_core.commands.typed import TYPES, cluster, keys, leases, moves, users
from raftkv_core.commands.typed.base import KeyOperation, TypedCompare, TypedOperation
from raftkv_core.commands.typed.transactions import LeasedTxn, PlainPuts, StrictTxn, Txn, WideTxn
from raftkv_core.errors import MachineFault, StreamNeeded
from raftkv_core.limits import (
    COMMAND_KEYS_MAX,
    COMMAND_REPLACED_BYTES_MAX,
    FORMAT,
    VALUE_BYTES_MAX,
    WIDE_BYTES_MAX,
    WIDE_KEYS_MAX,
)
from raftkv_core.values import WRITER, Outcome, Position, Status
from raftkv_server.fsm.format_1 import upgrade
from raftkv_server.fsm.idempotency import IdempotencyTable
from raftkv_server.fsm.keys.bulk_put import bulk_put
from raftkv_server.fsm.keys.counters import add_decimal
from raftkv_server.fsm.keys.puts import apply_put_run, remove_tombstone
from raftkv_server.fsm.keys.wide import ROW_BYTES, Steps, WideExecutor, holds
from raftkv_server.fsm.leases import LEASE_RULES_FORM, Leases
from raftkv_server.fsm.quotas import Quotas
from raftkv_server.fsm.sizes import LONG_KEYS, check_held, check_taken, largest
from raftkv_server.fsm.storage.aux_rows import AuxRows
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.compaction import HistoryBound
from raftkv_server.fsm.storage.meta import (
    DIGEST_MASK,
    IDENTITY_KEY,
    SEAL_KEY,
    SETTINGS_KEY,
    EpochIdentity,
    Meta,
    MoveState,
    State,
    encode_seal,
    encode_settings,
)
from raftkv_server.fsm.times import TIMES_FORM, Times
from raftkv_server.fsm.users import Principal, Users

__all__ = ["MOVING", "SEALED", "Applier", "Check", "MemberReport"]

SEALED: Final = (
    "the store is sealed: nothing changes any more until its nodes were stopped and migrated (raftkv migrate)"
)
"""The error for commands after the seal."""

MOVING: Final = "the store follows another one, and takes no writes until `raftkv etcd move` has cut over"

UNKNOWN_TTL_MS: Final = 60_000
"""For a lease that a move names before it tells its time to live."""
PAUSE_ROWS: Final = 2_500
"""Rows after which apply pauses between two commands, or within the end of a lease. A pause wakes all watchers, so
one transaction of the usual kind stays below it."""
LEASED_KEY_ROWS: Final = 20
"""The work of removing a key with its lease. Its steps must stay at a few milliseconds: a heartbeat and its answer
wait for several of them, and on a busy machine each takes many times as long."""


class MemberReport(NamedTuple):
    """A member's report about itself."""

    formats: tuple[int, ...]
    """Followed by what its storage can hold: see `sizes.to_report`."""
    low_space: bool
    urls: Mapping[str, tuple[str, ...]] = MappingProxyType({})
    """Where clients reach it, by transport."""


class Check(NamedTuple):
    """A member's digests (`digest`, `digest_local`) right after the entry at `index`."""

    node_id: str
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    digests: tuple[int, int]


class FormatRaise(NamedTuple):
    """The command that raised the store's format. `name` is its user; "" for others, and for a node itself."""

    at: Position
    old: int
    new: int
    op: int | None
    """None if the raise came with a snapshot, which tells neither command nor user. `at` is then its label."""
    name: str


HandlerT = TypeVar("HandlerT", bound=Callable[..., Any])
_HANDLERS: Final[dict[int, Callable[..., Any]]] = {}
_PAUSING: Final[set[int]] = set()


def _applies(*kinds: type[TypedOperation]) -> Callable[[HandlerT], HandlerT]:
    """Mark the method of `Applier` that executes these operations and returns their payload. It may raise
    CommandRefused at any point, which undoes its rows. If it is a generator, apply may pause wherever it yields."""

    def register(handler: HandlerT) -> HandlerT:
        for kind in kinds:
            _HANDLERS[kind.op] = handler
            if isgeneratorfunction(handler):
                _PAUSING.add(kind.op)
        return handler

    return register


class Applier:
    """Executes commands on a write buffer and the state that belongs to it."""

    def __init__(self, buffer: WriteBuffer, meta: Meta, held_sizes: int) -> None:
        """Raises StorageTooSmall unless the store fits into a storage that holds `held_sizes`."""
        check_held(meta.state.sizes, held_sizes)
        self.held_sizes = held_sizes
        self._buffer = buffer
        self.state: State = meta.state
        """The current state. Only commands change it."""
        self.identity: EpochIdentity = meta.identity
        self.next_history_id = meta.next_history_id
        """Id of the epoch that `raftkv migrate` begins after the seal; b"" if the store is not sealed."""
        self.settings: dict[str, int] = meta.settings
        self.members: dict[str, MemberReport] = {
            key.decode(): _decode_member(row) for key, row in buffer.scan("members", b"", None)
        }
        self.others = 0
        """Number of executed commands that changed no key, and thus perhaps something else."""
        self.checks: list[Check] = []
        """Checks from members since `take_checks` was last called. They do not change the store."""
        self.tick_allowed_ms: int | None = None
        """How far the newest tick could advance the clock; None if it had no effect."""
        self.users = Users(buffer, self.state)
        self.users_seen: dict[str, int] = {}
        """The newest change of users that each member has reported to enforce. It is not part of the store."""
        self._principal: Principal | None = None
        """The user that sent the current command."""
        self._aux = AuxRows(buffer, self.state)
        self.idempotency = IdempotencyTable(buffer, self.state, self._aux)
        self.leases = Leases(buffer, self.state, self._aux)
        self.times = Times(buffer, self.state, self._aux)
        self.quotas = Quotas(buffer, self._aux)
        self.new_cluster_format = 0
        """If this process saw the cluster begin without data: the newest format that every member has read since.
        Otherwise 0. It is not part of the store."""
        self.format_raises: list[FormatRaise] = []
        """The raises of the store's format that this process has applied, oldest first."""
        self._bound = HistoryBound(buffer.get, self.state)
        self._wide = WideExecutor(buffer, self.state)
        self._refresh_epoch()
        self._at = Position(0, 0)
        """Position of the entry being applied."""
        self._revision = 0
        self._sub = 0
        self._touched = 0
        self._touched_bytes = 0
        self._compared_bytes = 0
        self._touched_max = self._touched_bytes_max = 0
        self._form = 0
        self._work = 0
        """Rows handled since the last pause, except within wide transactions, which count their own."""

    def _refresh_epoch(self) -> None:
        """Update the fields that follow from `identity` and the seal, which every command reads."""
        self.history_id = self.identity.history_id
        """16 bytes, or b"" before genesis."""
        self.is_sealed = self.state.sealed_index > 0
        self.accepts_commands = bool(self.history_id) and not self.is_sealed
        """Whether an epoch has begun and is not sealed. Otherwise, commands are refused."""
        self.is_moving = self.identity.move is not None and self.identity.move.phase != "ended"
        """Whether only a move may change keys and leases."""
        self._accepts_puts = self.accepts_commands and not self.is_moving

    @property
    def _is_format_1(self) -> bool:
        """Whether the current entry comes from the first release. Commands acknowledged by that release must not be
        refused now."""
        return self._form == 1

    def execute_all(
        self, commands: Sequence[bytes], at: Position, form: int, outcomes: list[Outcome]
    ) -> Steps[Outcome] | None:
        """Execute the encoded commands of the entry at `at` that have no outcome yet, by the rules of its format, and
        append their outcomes. Stops at a command that may pause, and returns its steps, which the caller must run."""
        self._form = form
        idempotency = self.idempotency if form >= _SEQUENCES_FORMAT else None
        principals = self.users.principals if form >= _USERS_FORMAT else {}
        while (done := len(outcomes)) < len(commands):
            if self._accepts_puts:
                outcomes += apply_put_run(
                    commands,
                    done,
                    self._buffer,
                    self.state,
                    self._bound,
                    self.settings,
                    self.leases,
                    idempotency,
                    principals,
                    self.quotas,
                )
            if (done := len(outcomes)) < len(commands):
                if self._work >= PAUSE_ROWS:
                    return self._pause_and_execute(commands[done], at)
                outcome = self.execute(commands[done], at)
                if not isinstance(outcome, Outcome):
                    return outcome
                outcomes.append(outcome)
                self._work += self._touched + (self._touched_bytes + self._compared_bytes) // ROW_BYTES
        return None

    def execute(self, data: bytes, at: Position) -> Outcome | Steps[Outcome]:  # noqa: PLR0911 - one for each ending
        """Execute one encoded command of the entry at `at`."""
        state = self.state
        self.idempotency.write_sequences()
        self._sub = self._touched = self._touched_bytes = self._compared_bytes = 0
        split = split_user if state.form >= LABELS_FORMAT else split_principal
        principal_id, data = split(data) if self._form >= _USERS_FORMAT else (b"", data)
        try:
            command = decode_command(data, self._upgrade if self._is_format_1 else None)
            check_taken(command, state.sizes)
        except BadCommand as error:
            return Outcome(Status.INVALID, state.revision, error.reason)
        operation = command.operation
        op = operation.op
        parts = len(self.users.principals) if isinstance(operation, users.UserChange) else operation.count_parts()
        self._work += parts + len(command.data) // ROW_BYTES
        if not self.history_id and op != Op.GENESIS:
            return Outcome(Status.NO_GENESIS, state.revision, "the store has no history yet")
        self._principal = principal = self.users.principals.get(principal_id)
        self.leases.begin(principal)
        if principal_id and principal is None:
            return Outcome(
                Status.RIGHTS_CHANGED, state.revision, f"the rights of {user_of(principal_id)} have changed"
            )
        if command.idempotency_key is not None:
            if principal is not None:
                command.idempotency_key = principal.scope + command.idempotency_key
            command.sequence = command.sequence or self.idempotency.sequence_of(command.idempotency_key)
        if self.is_sealed:
            return self._refuse_after_seal(command)
        if command.idempotency_key is not None:
            idempotency = self.idempotency.answer(
                command.idempotency_key,
                command.data,
                self.settings,
                sequence=command.sequence,
                is_format_1=self._is_format_1,
                principal=principal,
            )
            if idempotency is not None:
                return idempotency
        self._buffer.begin_command()
        quotas = self.quotas
        saved = state.copy()
        self._at = at
        self._revision = state.revision + 1
        self._touched_max, self._touched_bytes_max = COMMAND_KEYS_MAX, COMMAND_REPLACED_BYTES_MAX
        try:
            if command.form > max(2, self._form):
                raise CommandRefused(Status.UNSUPPORTED, f"an entry of format {self._form} has no {op.name}")
            if self.is_moving and _disturbs_move(operation):
                raise CommandRefused(Status.MOVING, MOVING)
            if op in _PAUSING:
                return self._execute_in_steps(command)
            payload = _HANDLERS[op](self, operation)
            self.leases.check_limit()
            quotas.settle()
        except CommandRefused as refusal:
            self.leases.forget()
            quotas.forget()
            self._buffer.roll_back()
            state.become(saved)
            return Outcome(refusal.status, self.state.revision, str(refusal))
        return self._succeed(command, payload)

    def _execute_in_steps(self, command: DecodedCommand) -> Steps[Outcome]:
        saved = self.state.copy()
        try:
            payload = yield from _HANDLERS[command.operation.op](self, command.operation)
            self.leases.check_limit()
            self.quotas.settle()
        except CommandRefused as refusal:
            self.leases.forget()
            self.quotas.forget()
            yield from self._wide.roll_back()
            self.state.become(saved)
            return Outcome(refusal.status, saved.revision, str(refusal))
        return self._succeed(command, payload)

    def _pause(self) -> Steps[None]:
        self._work = 0
        yield

    def _pause_and_execute(self, data: bytes, at: Position) -> Steps[Outcome]:
        yield from self._pause()
        outcome = self.execute(data, at)
        return outcome if isinstance(outcome, Outcome) else (yield from outcome)

    def _succeed(self, command: DecodedCommand, payload: Any) -> Outcome:
        """Finish a command that was not refused."""
        state, op, form = self.state, command.operation.op, command.form
        if self._sub:
            state.revision = self._revision
        self.others += not self._sub
        if form > state.form:
            name = self._principal.name if self._principal else ""
            self.format_raises.append(FormatRaise(self._at, state.form, form, op, name))
            state.form = form
        if self._sub or op in (Op.SETTINGS, Op.COMPACT):
            state.compacted = self._bound.compacted(state, self.settings)
        outcome = Outcome(Status.OK, state.revision, payload)
        if (key := command.idempotency_key) is not None:
            self.idempotency.remember(key, command.data, outcome, self.settings, sequence=command.sequence)
        return outcome

    def _upgrade(self, command: Sequence[Any]) -> Sequence[Any]:
        return upgrade(command, self.state, self.settings)

    # ---------------------------------------------------------------- keys

    @_applies(keys.Put)
    def _put(self, put: keys.Put) -> Any:
        if put.lease:
            raise CommandRefused(Status.LEASE_NOT_FOUND, f"there is no lease {put.lease}")
        old = self._buffer.get("kv", table_key(put.key))
        self._write(put.key, old, put.value, 0, put.attributes)
        return old if put.want_previous else None

    @_applies(keys.PutLeased)
    def _put_leased(self, put: keys.PutLeased) -> Any:
        if put.ttl_ms:
            self.leases.own(put.lease, put.key, put.ttl_ms, self.settings["tick_ms"])
        else:
            self.leases.attach(put.lease, put.key)
        old = self._buffer.get("kv", table_key(put.key))
        self._write(put.key, old, put.value, put.lease, put.attributes)
        return old if put.want_previous else None

    @_applies(keys.PutKeeping)
    def _put_keeping(self, put: keys.PutKeeping) -> Any:
        old = self._buffer.get("kv", table_key(put.key))
        if old is None:
            raise CommandRefused(Status.KEY_NOT_FOUND, "the key does not exist, so it has no value or lease to keep")
        record = decode_record(old)
        if put.lease:
            self.leases.attach(put.lease, put.key)
        value, attributes = put.value, None
        if value is None:
            value, attributes = record.value, record.attributes
            self._touched_bytes += len(value)
        self._write(put.key, old, value, record.lease if put.lease is None else put.lease, attributes)
        return old if put.want_previous else None

    @_applies(keys.Add)
    def _add(self, add: keys.Add) -> int:
        old = self._buffer.get("kv", table_key(add.key))
        record = None if old is None else decode_record(old)
        if record is None:
            total = add_decimal(add.key, b"0", add.delta)
            self._write(add.key, old, b"%d" % total, 0, None)
        else:
            total = add_decimal(add.key, record.value, add.delta)
            self._write(add.key, old, b"%d" % total, record.lease, record.attributes)
        return total

    def _write(
        self, key: bytes, old: bytes | None, value: bytes, lease: int, attributes: Mapping[str, str] | None
    ) -> None:
        """Write the key's next record, replacing `old`. The key leaves its previous lease unless it is the same."""
        buffer, state = self._buffer, self.state
        if len(value) > VALUE_BYTES_MAX and len(value) > (most := largest(state.sizes)["value_bytes"]):
            raise CommandRefused(Status.TOO_LARGE, f"the value would have {len(value)} bytes; the store takes {most}")
        tkey = KEY_PREFIX + key
        revision, sub = self._revision, self._sub
        if self._principal is not None:
            attributes = {**(attributes or {}), WRITER: self._principal.name}
        elif attributes and self.users.number:
            attributes = {name: text for name, text in attributes.items() if name != WRITER}
        self.touch(0 if old is None else len(old))
        if self.quotas.prefixes:
            self.quotas.note(key, old, value)
        if old is not None:
            _form, _flags, create, mod, version, old_lease, old_sub = RECORD_HEAD.unpack_from(old)
            row = encode_record(create, revision, version + 1, lease, sub, value, attributes)
            prev = (mod, old_sub)
            state.kv_digest -= row_hash(key, old)
            state.live_bytes += len(row) - len(old)
            if old_lease and old_lease != lease:
                self.leases.detach(old_lease, key)
        else:
            row = encode_record(revision, revision, 1, lease, sub, value, attributes)
            prev = remove_tombstone(buffer, tkey, state.compacted)
            state.keys += 1
            state.live_bytes += len(tkey) + len(row)
        state.kv_digest = (state.kv_digest + row_hash(key, row)) & DIGEST_MASK
        buffer.put("kv", tkey, row)
        self._record_change(CHANGE_PUT, key, prev, old)

    @_applies(keys.Delete)
    def _delete(self, delete: keys.Delete) -> Any:
        rows = self._rows(delete.key, delete.end)
        for tkey, row in rows:
            self.touch(len(row))
            self.remove(tkey, row)
        return [len(rows), [[user_key(tkey), row] for tkey, row in rows] if delete.want_previous else None]

    def remove(self, tkey: bytes, old: bytes) -> None:
        """Implement `wide.Keys`."""
        buffer, state = self._buffer, self.state
        key = user_key(tkey)
        _form, _flags, _create, mod, _version, lease, old_sub = RECORD_HEAD.unpack_from(old)
        if lease:
            self.leases.detach(lease, key)
        state.kv_digest = (state.kv_digest - row_hash(key, old)) & DIGEST_MASK
        if self.quotas.prefixes:
            self.quotas.note(key, old, None)
        state.keys -= 1
        state.live_bytes -= len(tkey) + len(old)
        buffer.put("kv", tkey, None)
        buffer.put("tombstones", tkey, encode_pointer(self._revision, self._sub))
        writer = self._principal.name if self._principal is not None and state.form >= TIMES_FORM else ""
        self._record_change(CHANGE_DELETE, key, (mod, old_sub), old, writer)

    def _record_change(
        self, op: int, key: bytes, prev: tuple[int, int], preimage: bytes | None, writer: str = ""
    ) -> None:
        buffer, state = self._buffer, self.state
        row = encode_change(op, key, prev, state.history_total, preimage, writer)
        buffer.put("changes", CHANGE_KEY.pack(self._revision, self._sub), row)
        if prev[0] > state.compacted:
            buffer.put("next", CHANGE_KEY.pack(*prev), encode_pointer(self._revision, self._sub))
        state.history_total += CHANGE_OVERHEAD + len(row)
        self._sub += 1

    def touch(self, size: int) -> None:
        """Implement `wide.Keys`."""
        self._touched += 1
        self._touched_bytes += size
        if self._touched > self._touched_max:
            raise CommandRefused(Status.TOO_LARGE, f"the command touches more than {self._touched_max} keys")
        if self._touched_bytes > self._touched_bytes_max:
            raise CommandRefused(
                Status.TOO_LARGE, f"the command touches more than {self._touched_bytes_max} bytes of records"
            )

    def execute_operation(self, operation: KeyOperation) -> Any:
        """Implement `wide.Keys`."""
        return _HANDLERS[operation.op](self, operation)

    def _rows(self, start: bytes, end: bytes | None, limit: int = COMMAND_KEYS_MAX + 1) -> list[tuple[bytes, bytes]]:
        """Return the rows of a key or a range. It reads only one row more than the limits allow, so that the next
        check refuses the command."""
        if end is None:
            found = self._buffer.get("kv", table_key(start))
            return [] if found is None else [(table_key(start), found)]
        rows: list[tuple[bytes, bytes]] = []
        size = self._touched_bytes
        stop = table_key(end) if end else KEYS_END
        for tkey, row in self._buffer.scan("kv", table_key(start), stop):
            if len(rows) >= limit:
                break
            rows.append((tkey, row))
            size += len(row)
            if size > COMMAND_REPLACED_BYTES_MAX or len(rows) > COMMAND_KEYS_MAX:
                raise CommandRefused(
                    Status.TOO_LARGE,
                    f"the range has more than {COMMAND_KEYS_MAX} keys or {COMMAND_REPLACED_BYTES_MAX} bytes; "
                    "take it in parts",
                )
        return rows

    # ---------------------------------------------------------------- transactions

    @_applies(Txn, LeasedTxn)
    def _txn(self, txn: Txn) -> Any:
        succeeded = all(map(self._holds, txn.compares))
        branch = txn.then if succeeded else txn.otherwise
        if isinstance(branch, PlainPuts):
            tag = self._principal.tag if self._principal else b""
            if bulk_put(branch.keys, branch.values, self._buffer, self.state, self.leases, self.quotas, tag):
                self._sub = len(branch)
                return [succeeded, [None] * len(branch)]
        return [succeeded, [_HANDLERS[each.op](self, each) for each in branch]]

    @_applies(WideTxn, StrictTxn)
    def _txn_wide(self, txn: WideTxn) -> Steps[Any]:
        self._touched_max, self._touched_bytes_max = WIDE_KEYS_MAX, WIDE_BYTES_MAX
        return (yield from self._wide.execute(self, txn))

    def _holds(self, compare: TypedCompare) -> bool:
        row = self._buffer.get("kv", table_key(compare.key))
        if row is not None:
            self._compared_bytes += len(row)  # storage reads the whole record, whatever part is compared
            if self._compared_bytes > COMMAND_REPLACED_BYTES_MAX and not self._is_format_1:
                raise CommandRefused(
                    Status.TOO_LARGE, f"the command compares more than {COMMAND_REPLACED_BYTES_MAX} bytes of records"
                )
        return holds(row, compare)

    @_applies(keys.Get)
    def _get(self, get: keys.Get) -> Any:
        rows = self._rows(get.key, get.end, get.limit or COMMAND_KEYS_MAX + 1)
        for _tkey, row in rows:
            self.touch(len(row))
        return [[user_key(tkey), row] for tkey, row in rows]

    # ---------------------------------------------------------------- leases

    @_applies(leases.LeaseGrant)
    def _grant(self, grant: leases.LeaseGrant) -> None:
        self.leases.grant(grant.lease, grant.ttl_ms, self.settings["tick_ms"])

    @_applies(leases.LeaseKeepalive)
    def _keep_alive(self, keepalive: leases.LeaseKeepalive) -> list[int]:
        return self.leases.keep_alive(keepalive.leases, self.settings["tick_ms"])

    @_applies(leases.LeaseRevoke)
    def _revoke(self, revoke: leases.LeaseRevoke) -> Steps[int]:
        if not self.leases.exists(revoke.lease):
            raise CommandRefused(Status.LEASE_NOT_FOUND, f"there is no lease {revoke.lease}: it ended, or never was")
        self.leases.check_revoke(revoke.lease)
        return (yield from self._end(revoke.lease))

    @_applies(leases.Expire)
    def _expire(self, expire: leases.Expire) -> Steps[int]:
        if not self.leases.is_over(expire.lease, expire.expiry_ms, self.settings["tick_ms"]):
            return 0
        return (yield from self._end(expire.lease))

    def _end(self, lease: int) -> Steps[int]:
        """Remove the lease and its keys, or as many keys as one command may remove. Returns their number."""
        keys_max, bytes_left = COMMAND_KEYS_MAX, COMMAND_REPLACED_BYTES_MAX
        if self.state.form >= LEASE_RULES_FORM:
            keys_max, bytes_left = WIDE_KEYS_MAX, WIDE_BYTES_MAX
        for removed, (tkey, row) in enumerate(self.leases.records(lease)):
            bytes_left -= len(row) + (len(tkey) if self.state.sizes & LONG_KEYS else 0)
            if removed == keys_max or bytes_left < 0:
                self.leases.end(lease)
                return removed
            self.remove(tkey, row)
            self._work += LEASED_KEY_ROWS + len(row) // ROW_BYTES
            if self._work >= PAUSE_ROWS:
                yield from self._pause()
        self.leases.drop(lease)
        return self._sub

    # ---------------------------------------------------------------- users

    @_applies(users.NameAdd, users.NameAddUntil, users.NameAddBackup, users.NameAddExchanged)
    def _add_to_user(self, change: users.NameAdd) -> int:
        return self.users.add(change)

    @_applies(users.NameRemove, users.NameRemoveBackup)
    def _remove_from_user(self, change: users.NameRemove) -> int:
        return self.users.remove(change)

    @_applies(users.TokensRevoke)
    def _revoke_tokens(self, revoke: users.TokensRevoke) -> int:
        return self.users.revoke(revoke.issuer, revoke.person)

    @_applies(users.NameLimit)
    def _limit_user(self, change: users.NameLimit) -> int:
        return self.users.limit(change.name, change.limits)

    @_applies(users.NamesSeen)
    def _note_users_seen(self, seen: users.NamesSeen) -> None:
        self.users_seen[seen.node_id] = seen.number

    # ---------------------------------------------------------------- a move from another store

    def _current_move(self, command: moves.Move) -> MoveState:
        move = self.identity.move
        if move is None or move.source != command.source:
            raise CommandRefused(Status.INVALID, f"the store does not follow {command.source}; use a new cluster")
        if move.phase == "ended":
            raise CommandRefused(Status.INVALID, "another run has ended the move, and the store takes writes")
        return move

    @_applies(moves.MoveCopy)
    def _copy(self, copy: moves.MoveCopy) -> None:
        state = self.state
        if self.identity.move is None:
            if state.keys or state.revision > copy.revision:
                raise CommandRefused(
                    Status.INVALID, "a move needs a store without keys or later revisions; use a new one"
                )
        elif (move := self._current_move(copy)).phase == "following" and copy.revision <= state.revision:
            return
        elif copy.revision < move.revision:
            raise CommandRefused(Status.INVALID, f"a copy of the later revision {move.revision} is under way")
        for each in copy.moved_keys():
            self._copy_key(each)
        self.quotas.settle()
        state.revision = state.compacted = max(state.revision, copy.newest_change)
        self._bound = HistoryBound(self._buffer.get, state)
        move = MoveState(copy.source, "following" if copy.is_last else "copying", copy.revision)
        self._set_identity(replace(self.identity, move=move))

    def _copy_key(self, moved: moves.MovedKey) -> None:
        """Replace a record without a change in the history, as a restore would."""
        state, key, tkey = self.state, moved.key, table_key(moved.key)
        old, new = self._buffer.get("kv", tkey), None
        self.touch(0 if old is None else len(old))
        if self.quotas.prefixes and (old, moved.value) != (None, None):
            self.quotas.note(key, old, moved.value)
        if old is not None and (old_lease := RECORD_HEAD.unpack_from(old)[5]):
            self.leases.detach(old_lease, key)
        if moved.value is not None:
            self._attach_moved(moved)
            remove_tombstone(self._buffer, tkey, state.compacted)
            numbers = moved.create_revision, moved.mod_revision, moved.version, moved.lease
            new = encode_record(*numbers, 0, moved.value, None)
        for sign, row in ((-1, old), (1, new)):
            if row is not None:
                state.keys += sign
                state.live_bytes += sign * (len(tkey) + len(row))
                state.kv_digest = (state.kv_digest + sign * row_hash(key, row)) & DIGEST_MASK
        self._buffer.put("kv", tkey, new)

    def _attach_moved(self, moved: moves.MovedKey) -> None:
        if moved.lease:
            if not self.leases.exists(moved.lease):
                self.leases.adopt(moved.lease, UNKNOWN_TTL_MS, self.settings["tick_ms"])
            self.leases.attach(moved.lease, moved.key)

    @_applies(moves.MoveReplay)
    def _replay(self, replay: moves.MoveReplay) -> None:
        if self._current_move(replay).phase == "copying" or replay.revision > self._revision:
            raise CommandRefused(Status.FUTURE_REVISION, f"the store lacks revision {replay.revision - 1}")
        for each in replay.moved_keys() if replay.revision == self._revision else ():
            old = self._buffer.get("kv", tkey := table_key(each.key))
            if each.value is None and old is not None:
                self.touch(len(old))
                self.remove(tkey, old)
            elif each.value is not None and _numbers_after(old, self._revision) == each[3:]:
                self._attach_moved(each)
                self._write(each.key, old, each.value, each.lease, None)
            else:
                raise CommandRefused(Status.INVALID, f"revision {replay.revision} does not fit the keys here")

    @_applies(moves.MoveLeases)
    def _move_leases(self, move: moves.MoveLeases) -> None:
        self._current_move(move)
        for lease, ttl_ms in zip(move.leases, move.ttls_ms, strict=True):
            if ttl_ms:
                self.leases.adopt(lease, ttl_ms, self.settings["tick_ms"])
            elif next(self.leases.keys(lease), None) is None:
                self.leases.drop(lease)

    @_applies(moves.MoveNames)
    def _move_names(self, move: moves.MoveNames) -> int:
        self._current_move(move)
        return self.users.move(move)

    @_applies(moves.MoveEnd)
    def _end_move(self, end: moves.MoveEnd) -> None:
        if self.identity.move == (ended := MoveState(end.source, "ended", end.revision)):
            return
        if self._current_move(end).phase == "copying" or end.revision != self.state.revision:
            raise CommandRefused(Status.INVALID, f"the store does not stand at revision {end.revision}")
        self.state.lease_grace_ms = self.state.clock_ms
        self._set_identity(replace(self.identity, move=ended))

    # ---------------------------------------------------------------- the store itself

    @_applies(cluster.Format5, cluster.Format6, cluster.Format7, cluster.Format8)
    def _raise_format(self, _raise: cluster.RaiseFormat) -> None:
        """Do nothing: `_succeed` raises the format."""

    @_applies(cluster.Compact)
    def _compact(self, compact: cluster.Compact) -> None:
        state, revision = self.state, compact.revision
        if revision > state.revision:
            raise CommandRefused(Status.FUTURE_REVISION, f"the store is at revision {state.revision}")
        if revision < state.compacted:
            raise CommandRefused(Status.COMPACTED, f"history is compacted to revision {state.compacted} already")
        state.compacted = revision
        self.times.trim(self.identity.base_revision)

    @_applies(cluster.SkipRevisions)
    def _skip_revisions(self, skip: cluster.SkipRevisions) -> None:
        state, revision = self.state, skip.revision
        if revision <= state.compacted:
            return
        if state.keys:
            raise CommandRefused(Status.INVALID, "only a store without keys can skip revisions; use a new one")
        state.revision = state.compacted = max(revision, state.revision + 1)
        self._set_identity(replace(self.identity, base_revision=state.revision))

    def _set_identity(self, identity: EpochIdentity) -> None:
        """Nothing may refuse the command after this."""
        self.identity = identity
        self._buffer.put("meta", IDENTITY_KEY, identity.encode())
        self._refresh_epoch()

    @_applies(cluster.RaiseLimits)
    def _raise_limits(self, limits: cluster.RaiseLimits) -> None:
        """A member that cannot follow, because it was added meanwhile, stops here."""
        check_held(limits.sizes, self.held_sizes)
        self.state.sizes |= limits.sizes

    @_applies(cluster.QuotaSet)
    def _set_quota(self, quota: cluster.QuotaSet) -> None:
        self._work += self.quotas.set(quota.prefix, quota.keys_max, quota.bytes_max)

    @_applies(cluster.QuotaRemove)
    def _remove_quota(self, quota: cluster.QuotaRemove) -> None:
        self._work += self.quotas.remove(quota.prefix)

    @_applies(cluster.QuotaCount)
    def _count_quota(self, quota: cluster.QuotaCount) -> None:
        self._work += self.quotas.count(quota.prefix)

    @_applies(cluster.Time)
    def _note_time(self, time: cluster.Time) -> None:
        self.times.add(time.after, time.revision, time.time_ms)
        self.times.trim(self.identity.base_revision)

    @_applies(cluster.Settings)
    def _change_settings(self, settings: cluster.Settings) -> None:
        self.settings = {**self.settings, **settings.changes}
        self.state.tick_max_ms = min(self.state.tick_max_ms, self.settings["tick_ms"])
        self._buffer.put("meta", SETTINGS_KEY, encode_settings(self.settings))

    @_applies(cluster.Genesis)
    def _genesis(self, genesis: cluster.Genesis) -> None:
        state = self.state
        if self.history_id:
            raise CommandRefused(Status.NO_GENESIS, "the store has a history; a second genesis is refused")
        self._check_base(Base(*genesis.base))
        is_new = state.base == NO_BASE and state.form < TIMES_FORM  # a backup keeps its format, even an empty one
        self.new_cluster_format = NEWEST_FORMAT if is_new and not self._is_format_1 else 0
        succeeds = self.identity.succeeds
        self._set_identity(
            EpochIdentity(genesis.cluster_id, genesis.history_id, genesis.base_revision, None, succeeds)
        )
        self._change_settings(cluster.Settings(genesis.settings))
        state.tick_max_ms = genesis.settings["tick_ms"]
        state.revision = state.compacted = genesis.base_revision
        if state.leases:
            state.lease_grace_ms = state.clock_ms
        state.history_total = 0  # `base` does not contain the old total, but every later history row depends on it
        self._bound = HistoryBound(self._buffer.get, state)

    def _check_base(self, stated: Base) -> None:
        """Raise unless this store holds the data that the epoch begins with. A difference would otherwise show only
        much later."""
        mine = self.state.base
        if stated == mine:
            return
        if mine == NO_BASE:
            raise StreamNeeded(
                f"this history began on the restored data of revision {stated.revision}, which no log holds, and "
                "this store is empty: it needs a stream of a member's store, and the entries after that"
            )
        differing = ", ".join(name for name in Base._fields if getattr(stated, name) != getattr(mine, name))
        raise MachineFault(
            f"genesis begins on {stated}, but this store holds {mine} (different: {differing}): it was restored from "
            "another backup, or with another --min-revision. If the others have a leader, replace this node. "
            "Otherwise stop all members, empty every data directory, and restore the same backup on each"
        )

    @_applies(cluster.Seal)
    def _seal(self, seal: cluster.Seal) -> None:
        """End this epoch. Another engine may continue from this position, under the new id. Every member then holds
        exactly the entries up to here, so no later command may change anything."""
        if seal.next_history_id == self.history_id:
            raise CommandRefused(Status.INVALID, "a history is not sealed for itself; draw a new id")
        self.state.sealed_index, self.state.sealed_term = self._at
        self.next_history_id = seal.next_history_id
        self._buffer.put("meta", SEAL_KEY, encode_seal(seal.next_history_id))
        self._refresh_epoch()

    def _refuse_after_seal(self, command: DecodedCommand) -> Outcome:
        """Refuse a command after the seal. A retry of a command that was applied before still gets the original
        outcome."""
        if (key := command.idempotency_key) is not None and self.idempotency.knows(key, command.sequence):
            idempotency = self.idempotency.answer(key, command.data, self.settings, sequence=command.sequence)
            assert idempotency is not None
            return idempotency
        return Outcome(Status.SEALED, self.state.revision, SEALED)

    @_applies(cluster.Report)
    def _report(self, report: cluster.Report) -> None:
        known = self.members.get(report.node_id)
        while self.new_cluster_format and self.new_cluster_format not in report.formats:
            self.new_cluster_format -= 1
        if report.gone:
            self.members.pop(report.node_id, None)
            self._aux.put("members", report.node_id.encode(), None)
        else:
            urls = known.urls if known else {}
            self._set_member(report.node_id, MemberReport(tuple(report.formats), report.low_space, urls))

    @_applies(cluster.Advertise)
    def _advertise(self, advertise: cluster.Advertise) -> None:
        known = self.members.get(advertise.node_id)
        if known is None:
            raise CommandRefused(Status.INVALID, f"{advertise.node_id} has not reported yet")
        wanted = sorted({**known.urls, advertise.transport: tuple(advertise.urls)}.items())
        self._set_member(advertise.node_id, known._replace(urls={name: each for name, each in wanted if each}))

    def _set_member(self, node_id: str, report: MemberReport) -> None:
        self.members[node_id] = report
        fields = report if report.urls else report[:2]  # older releases read exactly two
        self._aux.put("members", node_id.encode(), bytes((FORMAT, 0)) + msgpack.packb(fields))

    @_applies(cluster.DigestReport)
    def _note_check(self, report: cluster.DigestReport) -> None:
        digest, local_digest = report.digests
        self.checks.append(Check(report.node_id, report.index, (digest, local_digest)))

    @_applies(cluster.Tick)
    def _tick(self, tick: cluster.Tick) -> None:
        """Advance the clock if the proposer still led when its entry was appended, and remove expired idempotency
        keys.

        The clock advances by the time that the proposer waited, even if the setting has changed since. It never
        advances further than the allowance in any expiry set since the last tick.
        """
        state = self.state
        self.tick_allowed_ms = None
        if tick.term == self._at.term:
            self.tick_allowed_ms = state.tick_max_ms
            state.clock_ms += min(tick.interval_ms, state.tick_max_ms)
            state.tick_max_ms = self.settings["tick_ms"]
            self.idempotency.forget_expired()


if _missing := TYPES.keys() - _HANDLERS.keys() - {Op.RANGE, Op.DELETE_RANGE}:  # `wide.py` executes these two
    raise TypeError(f"nothing applies {TYPES[min(_missing)].__name__}; mark a method of Applier with @_applies")

_SEQUENCES_FORMAT: Final = format_of(Op.IN_TURN)
_USERS_FORMAT: Final = format_of(Op.BY)


def _disturbs_move(operation: TypedOperation) -> bool:
    """Return whether an operation that is not the move's own could change keys, leases or the revision."""
    return not isinstance(operation, moves.Move) and (
        isinstance(operation, leases.LeaseOperation | cluster.SkipRevisions)
        or any(each.writes for each in operation.key_operations())
    )


def _numbers_after(old: bytes | None, revision: int) -> tuple[int, int, int]:
    """Return a key's revisions of creation and change, and its version, after a put."""
    if old is None:
        return revision, revision, 1
    _form, _flags, create, _mod, version, _lease, _sub = RECORD_HEAD.unpack_from(old)
    return create, revision, version + 1


def _decode_member(row: bytes) -> MemberReport:
    check_head("member's report", row)
    return MemberReport(*msgpack.unpackb(row[2:], use_list=False))
