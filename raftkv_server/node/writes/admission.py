"""Checks every client command before it is queued.

Transports build commands with `raftkv_core.commands`, which validates them. But a transport is a plugin, and
a faulty one must not be able to damage the log, so the node validates again. A batch that holds only puts, the common
case, costs a few C calls; any other batch is checked command by command.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftkv_core import limits
from raftkv_core.commands.decode import BadCommand, decode_command
from raftkv_core.commands.entries import operation_of
from raftkv_core.commands.opcodes import Op, format_of
from raftkv_core.commands.principal import (
    LABELS_FORMAT,
    PERSONS_FORMAT,
    is_label,
    person_of,
    split_principal,
    split_user,
    without_person,
)
from raftkv_core.commands.sequence_numbers import INNER_OFFSET
from raftkv_core.commands.typed.base import Growth, Sender, TypedOperation
from raftkv_core.commands.typed.cluster import FinishUpgrade
from raftkv_core.commands.typed.leases import LeaseKeepalive, LeaseRevoke
from raftkv_core.errors import InvalidRequest, NoSpace, NotApplied, Refused, RequestError
from raftkv_server.fsm.apply import SEALED
from raftkv_server.fsm.parsed_command import is_put_then_delete
from raftkv_server.fsm.size_limits import LONG_KEYS, largest_value, required_sizes
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.corruption.write_gate import WriteGate
from raftkv_server.node.storage.digest_check import DigestCheck
from raftkv_server.node.storage.space import SpaceMonitor
from raftkv_server.node.writes.batches import Batch, Sink
from raftkv_server.node.writes.delete_space_gate import RemovalGate
from raftkv_server.node.writes.idempotency_lookup import recall
from raftkv_server.node.writes.proposer import Proposer
from raftkv_server.node.writes.revoke_format_gate import RevokeGate
from raftkv_server.node.writes.size_limit_upgrade import SizeGate, has_short_key
from raftkv_server.node.writes.txn_throttle import CostEstimator, cost_of_bytes

__all__ = ["Admission"]

STEP_PARTS: Final = 8_192
"""How many parts (compares and operations) are validated before yielding to the event loop: about 15 ms of work.

Each row that is scanned to estimate a range's cost also counts as one part.
"""
PART_BYTES: Final = 256
"""This many bytes of a command count as one more part: attributes take long to check."""

_SEQUENCED: Final = int(Op.IN_TURN)
_AS_USER: Final = int(Op.BY)
_USERS_FORMAT: Final = format_of(Op.BY)
_INNER_OPERATION: Final = INNER_OFFSET + 1
_SEQUENCES_FORMAT: Final = format_of(Op.IN_TURN)


class Admission:
    """Passes valid commands to the proposer and refuses the others at once."""

    def __init__(
        self,
        proposer: Proposer,
        machine: StateMachine,
        space: SpaceMonitor,
        digest_check: DigestCheck,
        revokes: RevokeGate,
        *,
        size_gate: SizeGate,
        removals: RemovalGate,
        value_bytes: int,
        check_format: Callable[..., None],
        logger: Any,
    ) -> None:
        """Set up the checks that commands must pass before they reach `proposer`.

        `value_bytes` is this node's size limit for values.

        `check_format` raises unless all members can read a given data format version (`format_gate.check_format`).
        """
        self.recall = partial(recall, machine)
        self.on_unlabelled: Callable[[bytes, str], None] = lambda _command, _person: None
        """Called with each command whose audit metadata was stripped, because the store's format does not support
        it.
        """
        self.write_gate: WriteGate | None = None
        """Set while the store is corrupt."""

        self._proposer = proposer
        self._machine = machine
        self._cost_estimator = CostEstimator(machine, logger)
        self._logger = logger
        self._space = space
        self._digest_check = digest_check
        self._value_bytes = value_bytes
        self._plain_bytes_max = min(value_bytes, limits.VALUE_BYTES_MAX)
        self._size_gate = size_gate
        self._check_format = check_format
        self._revokes = revokes
        self._removals = removals
        self._checked_parts = 0
        self._unchecked: deque[Callable[[], None]] = deque()

    def propose(self, sink: Sink, token: int, commands: Sequence[bytes], deadline: float) -> None:
        """Validate `commands`, and queue or reject each of them.

        `sink` receives one outcome or error per command. The commands are identified by consecutive numbers that
        start at `token`.

        The fast path queues a batch of valid puts without decoding it. It reads each command's opcode, which is the
        second byte, looking inside wrappers for a user or a sequence number. Audit labels that the store cannot
        record, and sequence numbers that a member does not support, are removed first.
        """
        if self._digest_check.faulty:
            sink.failed(Batch(sink, token, commands, deadline), self._digest_check.refusal())
            return

        try:
            opcodes = [command[1] for command in commands]
            if _AS_USER in opcodes and self._machine.state.format_version < PERSONS_FORMAT:
                commands = [*map(self._without_label, commands)]
                opcodes = [command[1] for command in commands]

            if _AS_USER in opcodes and self._machine.state.format_version >= _USERS_FORMAT:
                opcodes = [*map(operation_of, commands)]
            elif _SEQUENCED in opcodes:
                if self._machine.state.format_version < _SEQUENCES_FORMAT and not self._supports_sequences():
                    commands = [
                        command[INNER_OFFSET:] if command[1] == _SEQUENCED else command for command in commands
                    ]
                opcodes = [command[_INNER_OPERATION if command[1] == _SEQUENCED else 1] for command in commands]

            are_valid_puts = opcodes.count(Op.PUT) == len(commands) and self._are_within_limits(commands)
        except IndexError:  # a command is truncated; the slow path reports that
            are_valid_puts = False

        needs_no_checks = are_valid_puts and self.write_gate is None and not self._machine.is_sealed
        if needs_no_checks and not (self._space.may_refuse and self._space.growth_refused()):
            self._proposer.add(Batch(sink, token, commands, deadline))
        else:
            self._admit_individually(sink, token, commands, deadline)

    def refuse_if_sealed(self) -> None:
        """Raise Refused if the store is sealed, that is, read-only for a change of consensus engine."""
        if self._machine.is_sealed:
            raise Refused(SEALED, code="sealed")

    def _without_label(self, data: bytes) -> bytes:
        """Return the command `data` without the sender details that the store's data format version cannot record.

        The details (person, audit label) only serve the audit log. `on_unlabelled` is called when one is removed.
        """
        person = person_of(data)
        if person:
            data = without_person(data)
            self.on_unlabelled(data, person)
        if self._machine.state.format_version >= LABELS_FORMAT:
            return data

        principal_id, command = split_principal(data)
        if not is_label(principal_id):
            return data
        self.on_unlabelled(command, "")
        return command

    def _are_within_limits(self, puts: Sequence[bytes]) -> bool:
        """Return True if a cheap check proves that all keys and values of these puts are within the size limits."""
        longest = max(map(len, puts))
        return longest <= self._plain_bytes_max and (
            longest <= limits.KEY_BYTES_MAX
            or bool(self._machine.state.sizes & LONG_KEYS)
            or all(map(has_short_key, puts))
        )

    def _supports_sequences(self) -> bool:
        """Return whether every member supports commands with client sequence numbers (the wrapper `IN_TURN`).

        If not, the inner commands are proposed without the wrapper.
        """
        try:
            self._check_format(_SEQUENCES_FORMAT)
        except RequestError:
            return False
        return True

    def _admit_individually(self, sink: Sink, token: int, commands: Sequence[bytes], deadline: float) -> None:
        """Slow path: validate each command separately, and report invalid commands to `sink` as failed.

        Consecutive ordinary commands (a run) are queued as one batch; lease renewals form runs of their own. A
        command that is costly, or must pass a gate, gets its own batch.
        """
        run: list[bytes] = []
        weights: list[int] = []
        renews = False

        def end_run(end: int) -> None:
            if run:
                batch = Batch(sink, end - len(run), [*run], deadline, [*weights])
                batch.renews = renews
                self._proposer.add(batch)
                run.clear()
                weights.clear()

        for number, command in enumerate(commands, token):
            if self._checked_parts >= STEP_PARTS:
                end_run(number)
                self._defer(partial(self._admit_individually, sink, number, commands[number - token :], deadline))
                return

            try:
                principal_id, operation, lacking_sizes = self._check(command)
                weight = operation.weight()
                cost = self._cost_estimator.cost_of(operation)
                growth = self._cost_estimator.make_growth_estimator(operation, cost) if cost else None
            except Exception as error:  # noqa: BLE001 - even a bug fails only this command
                end_run(number)
                sink.failed(Batch(sink, number, [command], deadline), self._refusal_for(error))
                continue

            self._checked_parts += self._cost_estimator.take_scanned_rows()
            is_revoke = isinstance(operation, LeaseRevoke)
            needs_space = self._removals.concerns(operation)
            needs_own_gate = is_revoke or needs_space or lacking_sizes
            if not (cost or needs_own_gate or self.write_gate):
                if renews != isinstance(operation, LeaseKeepalive):
                    end_run(number)
                    renews = not renews
                run.append(command)
                weights.append(weight)
                continue

            end_run(number)
            alone = Batch(sink, number, [command], deadline, [weight])
            alone.cost = max(cost, cost_of_bytes(len(command))) if cost else 0
            alone.growth = growth
            alone.renews = isinstance(operation, LeaseKeepalive) and not cost
            forward = partial(self._queue_alone, operation, principal_id, lacking_sizes)
            if needs_space:
                submit = partial(self._removals.add, alone, operation, forward, partial(self._was_applied, command))
            else:
                submit = partial(forward, alone)

            if self.write_gate is None:
                submit()
            else:
                self.write_gate.add(alone, operation, submit)

        end_run(token + len(commands))

    def _was_applied(self, data: bytes) -> bool:
        """Return whether a valid command is a retry of an applied one, which returns a stored result and needs no
        space.
        """
        principal_id, command = split_user(data)
        decoded = decode_command(command)
        key = decoded.idempotency_key
        if key is None:
            return False

        principal = self._machine.users.principals.get(principal_id) if principal_id else None
        if principal:
            key = principal.scope + key
        return self._machine.remembers(key, decoded.sequence)

    def _refusal_for(self, error: Exception) -> RequestError:
        if isinstance(error, RequestError):
            return error
        self._logger.error("unexpected error while validating a command", exc_info=error)
        return NotApplied("the node failed to check this command; its log has the traceback", retryable=False)

    def _queue_alone(self, operation: TypedOperation, principal_id: bytes, lacking: int, batch: Batch) -> None:
        if isinstance(operation, LeaseRevoke):
            self._revokes.add(batch, operation.lease, principal_id)
        elif lacking:
            self._size_gate.add(batch, lacking, principal_id)
        else:
            self._proposer.add(batch)

    def _defer(self, check: Callable[[], None]) -> None:
        """Yield to the event loop before validating more commands. Deferred batches are served round-robin."""
        if not self._unchecked:
            asyncio.get_running_loop().call_soon(self._resume_checks)
        self._unchecked.append(check)

    def _resume_checks(self) -> None:
        """Continue the deferred validations, for up to `STEP_PARTS` parts in this event loop iteration."""
        self._checked_parts = 0
        try:
            while self._unchecked and self._checked_parts < STEP_PARTS:
                try:
                    self._unchecked[0]()
                finally:
                    self._unchecked.popleft()  # only now, so that `_defer` schedules no second call
        finally:  # a check that raises must not block the other batches
            if self._unchecked:
                asyncio.get_running_loop().call_soon(self._resume_checks)

    def _check(self, data: bytes) -> tuple[bytes, TypedOperation, int]:
        """Validate a command, and return its principal, its operation, and the size limits that must be raised first.

        Raises the error for the client if the command is rejected.
        """
        principal_id, command = split_user(data)
        if len(command) > limits.COMMAND_BYTES_MAX:
            raise InvalidRequest(
                f"the command has {len(command)} bytes; the largest allowed has {limits.COMMAND_BYTES_MAX}",
                code="command_too_large",
            )

        self._checked_parts += len(command) // PART_BYTES
        decoded = decode_command(command)
        operation = decoded.operation
        key = decoded.idempotency_key
        self._checked_parts += operation.count_parts()
        if decoded.data[1] != operation.op:  # members check this byte to see whether they know the command
            raise BadCommand("the command's operation code must be encoded as one byte")
        if operation.sender is Sender.NODE:
            raise InvalidRequest(
                "this command is reserved for nodes; use put, delete, txn, compact or settings",
                code="internal_command",
            )

        format_version = max(_USERS_FORMAT, decoded.format_version) if principal_id else decoded.format_version
        self._check_format(format_version, is_finishing=isinstance(operation, FinishUpgrade))
        if key is None:  # a command with an idempotency key may have been applied before the seal
            self.refuse_if_sealed()

        largest = largest_value(operation) if len(command) > self._value_bytes else 0
        if largest > self._value_bytes:
            raise InvalidRequest(
                f"the value has {largest} bytes; this node accepts at most {self._value_bytes} (limits.value_bytes)",
                code="value_too_large",
            )

        self._check_space(data, operation, may_be_retry=key is not None)

        lacking = required_sizes(decoded) & ~self._machine.state.sizes
        if lacking:
            self.refuse_if_sealed()
            self._size_gate.check(lacking)
        return principal_id, operation, lacking

    def _check_space(self, data: bytes, operation: TypedOperation, *, may_be_retry: bool) -> None:
        """Raise NoSpace if the command would add data while space is low."""
        growth = operation.growth()
        if not growth:
            return
        reason = self._space.growth_refused()
        if not reason:
            return

        if may_be_retry and self._was_applied(data):
            return
        if growth is Growth.CLAIM and self._space.accepts_claims():
            return
        if not self._machine.state.revision and is_put_then_delete(operation):  # see `first_revision_command`
            return
        raise NoSpace(f"{reason}, then retry")
