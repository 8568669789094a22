"""Executes commands: checks the sender, deduplicates retries, calls the handler, and rolls back on rejection.

`operations/` has the handlers. Only runs of plain puts skip them, by the fast path in `keys/put_fast_path.py`.

A command either changes something and returns OK, returns OK without a change (a delete that finds no key, a
transaction without writes), or is refused and has no effect.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from raftkv_core.commands.decode import BadCommand, DecodedCommand, decode_command
from raftkv_core.commands.opcodes import Op, format_of
from raftkv_core.commands.principal import LABELS_FORMAT, split_principal, split_user, user_of
from raftkv_core.commands.typed import users
from raftkv_core.values import Outcome, Position, Status
from raftkv_server.fsm.context import ApplyContext, FormatRaise
from raftkv_server.fsm.format_1 import upgrade
from raftkv_server.fsm.keys.put_fast_path import apply_put_run
from raftkv_server.fsm.keys.range_txn import ROW_BYTES, Steps
from raftkv_server.fsm.operations import HANDLERS, PAUSING
from raftkv_server.fsm.operations.migration import conflicts_with_move
from raftkv_server.fsm.size_limits import check_size_limits
from raftkv_server.fsm.storage.buffer import CommandRefused
from raftkv_server.fsm.users import Principal

__all__ = ["MOVING", "SEALED", "Applier"]

SEALED: Final = "the store is sealed: it is read-only until its nodes are stopped and migrated (raftkv migrate)"
"""Error message for commands that arrive after the log was sealed."""

MOVING: Final = "the store is mirroring etcd, and rejects writes until `raftkv etcd move` has cut over"

_SEQUENCES_FORMAT: Final = format_of(Op.IN_TURN)
_USERS_FORMAT: Final = format_of(Op.BY)
_ALWAYS_ALLOWED_FORMAT: Final = 2
"""Log entries of format 1 may also contain the commands of this format."""


class Applier(ApplyContext):
    """Applies commands to the state machine's write buffer and counters."""

    def execute_all(
        self, commands: Sequence[bytes], at: Position, format_version: int, outcomes: list[Outcome]
    ) -> Steps[Outcome] | None:
        """Execute the commands of the log entry at position `at`, and append the result of each to `outcomes`.

        Returns None when all are done. If a command must pause for the event loop, returns its generator instead: the
        caller runs that, appends its result and calls again, which continues with the first command that has none.
        """
        self.entry_format = format_version
        # An old entry is replayed by the rules of its own format, which may predate sequence numbers or users.
        idempotency = self.idempotency if format_version >= _SEQUENCES_FORMAT else None
        principals = self.users.principals if format_version >= _USERS_FORMAT else {}
        while len(outcomes) < len(commands):
            if self.accepts_puts:
                # The fast path applies consecutive plain puts, and stops at the first command of another kind.
                outcomes += apply_put_run(
                    commands,
                    len(outcomes),
                    self.buffer,
                    self.state,
                    self.history_bound,
                    self.settings,
                    self.leases,
                    idempotency,
                    principals,
                    self.quotas,
                )

            next_index = len(outcomes)
            if next_index == len(commands):
                break
            if self.is_pause_due():
                return self._pause_and_execute(commands[next_index], at)

            outcome_or_steps = self.execute(commands[next_index], at)
            if not isinstance(outcome_or_steps, Outcome):
                return outcome_or_steps

            outcomes.append(outcome_or_steps)
            # The work, counted in rows, decides when the next pause is due.
            self.work += self.keys.touched + (self.keys.touched_bytes + self.keys.compared_bytes) // ROW_BYTES

        return None

    def execute(self, data: bytes, at: Position) -> Outcome | Steps[Outcome]:
        """Decode and execute one command of the log entry at `at`. A long-running command returns a generator.

        A command may name its sender (principal), by user name and the version of that user's permissions.
        """
        state = self.state
        # The fast path for puts buffers its records for detecting retries, and this command may need them.
        self.idempotency.flush_sequence_numbers()
        self.keys.begin_command()
        principal_id, data = self._split_sender(data)
        try:
            # Commands that the first release wrote are converted to today's form.
            command = decode_command(data, self._upgrade if self.is_format_1 else None)
            check_size_limits(command, state.sizes)
        except BadCommand as error:
            return Outcome(Status.INVALID, state.revision, error.reason)

        # The work done decides when to pause for the event loop.
        self.work += self._estimate_work_rows(command)
        is_bootstrapped = bool(self.history_id)
        if not is_bootstrapped and command.operation.op != Op.GENESIS:
            return Outcome(Status.NO_GENESIS, state.revision, "the cluster is not bootstrapped yet")

        principal = self.users.principals.get(principal_id)
        self.keys.principal = principal
        self.leases.begin_command(principal)
        if principal_id and principal is None:
            # The command was authorized under a version of the user's permissions that no longer exists.
            return Outcome(
                Status.RIGHTS_CHANGED, state.revision, f"the permissions of {user_of(principal_id)} have changed"
            )

        return self._execute_at_most_once(command, principal, at)

    def _split_sender(self, data: bytes) -> tuple[bytes, bytes]:
        """Split an encoded command into its sender's id (b"" if it has none) and the command itself."""
        if self.entry_format < _USERS_FORMAT:
            return b"", data
        return split_user(data) if self.state.format_version >= LABELS_FORMAT else split_principal(data)

    def _estimate_work_rows(self, command: DecodedCommand) -> int:
        """Return the cost of a command's size, in rows. It counts towards the next pause for the event loop."""
        operation = command.operation
        parts = len(self.users.principals) if isinstance(operation, users.UserChange) else operation.count_parts()
        return parts + len(command.data) // ROW_BYTES

    def _execute_at_most_once(
        self, command: DecodedCommand, principal: Principal | None, at: Position
    ) -> Outcome | Steps[Outcome]:
        """Execute a command, unless the store is sealed (read-only). A retry gets its first result instead."""
        if command.idempotency_key is not None:
            if principal is not None:
                # Without this prefix, one user could receive the stored result of another.
                command.idempotency_key = principal.scope + command.idempotency_key
            # A client that numbers its writes may have sent this one's number only as part of the key.
            command.sequence = command.sequence or self.idempotency.sequence_of(command.idempotency_key)

        if self.is_sealed:
            return self._refuse_after_seal(command)
        if command.idempotency_key is not None:
            retry_outcome = self.idempotency.check_retry(
                command.idempotency_key,
                command.data,
                self.settings,
                sequence=command.sequence,
                is_format_1=self.is_format_1,
                principal=principal,
            )
            if retry_outcome is not None:
                return retry_outcome
        return self._execute_atomically(command, at)

    def _execute_atomically(self, command: DecodedCommand, at: Position) -> Outcome | Steps[Outcome]:
        """Call the handler of a command from the log entry at `at`, and undo all its changes if it is refused.

        For a long-running command, returns a generator instead, which calls the handler and does its own rollback.
        """
        operation = command.operation
        self.buffer.begin_command()
        state_before = self.state.copy()
        self.at = at

        try:
            self._check_allowed(command)
            if operation.op in PAUSING:
                return self._execute_in_steps(command)
            payload = HANDLERS[operation.op](self, operation)
            # Limits on leases and quotas apply to the command's net effect, so they can refuse it only now.
            self.leases.check_limit()
            self.quotas.commit_usage()
        except CommandRefused as refusal:
            self.leases.roll_back_counts()
            self.quotas.discard_pending_usage()
            self.buffer.roll_back()
            self.state.copy_from(state_before)
            return Outcome(refusal.status, self.state.revision, str(refusal))

        return self._succeed(command, payload)

    def _check_allowed(self, command: DecodedCommand) -> None:
        """Raise CommandRefused if the command is too new for its log entry's format, or would disturb a migration."""
        operation = command.operation
        newest_allowed_format = max(_ALWAYS_ALLOWED_FORMAT, self.entry_format)
        if command.format_version > newest_allowed_format:
            raise CommandRefused(
                Status.UNSUPPORTED, f"log format {self.entry_format} does not allow {operation.op.name}"
            )
        if self.is_moving and conflicts_with_move(operation):
            # While the store mirrors an etcd cluster, its keys and revisions must stay equal to etcd's.
            raise CommandRefused(Status.MOVING, MOVING)

    def _execute_in_steps(self, command: DecodedCommand) -> Steps[Outcome]:
        """Run a command whose handler may pause, and roll it back, also in steps, if it is refused."""
        saved = self.state.copy()
        try:
            payload = yield from HANDLERS[command.operation.op](self, command.operation)
            self.leases.check_limit()
            self.quotas.commit_usage()
        except CommandRefused as refusal:
            self.leases.roll_back_counts()
            self.quotas.discard_pending_usage()
            yield from self.wide.roll_back()
            self.state.copy_from(saved)
            return Outcome(refusal.status, saved.revision, str(refusal))

        return self._succeed(command, payload)

    def _pause_and_execute(self, data: bytes, at: Position) -> Steps[Outcome]:
        yield from self.pause()
        outcome = self.execute(data, at)
        return outcome if isinstance(outcome, Outcome) else (yield from outcome)

    def _succeed(self, command: DecodedCommand, payload: Any) -> Outcome:
        """Finish a successful command: update the store's counters, save the outcome for retries, and return it."""
        state = self.state
        has_changed_keys = self.keys.changes > 0
        if has_changed_keys:
            state.revision = self.keys.revision
        else:
            self.non_key_commands += 1

        if command.format_version > state.format_version:
            # The first use of a newer feature upgrades the store's data format.
            self._upgrade_data_format(command)

        may_need_compaction = has_changed_keys or command.operation.op in (Op.SETTINGS, Op.COMPACT)
        if may_need_compaction:
            # Advance the compacted revision as far as the limits on the history's size require.
            state.compacted = self.history_bound.compacted(state, self.settings)

        outcome = Outcome(Status.OK, state.revision, payload)
        key = command.idempotency_key
        if key is not None:
            self.idempotency.remember(key, command.data, outcome, self.settings, sequence=command.sequence)
        return outcome

    def _upgrade_data_format(self, command: DecodedCommand) -> None:
        """Raise the store's data format version to the one that `command` needs, and record who caused that."""
        state = self.state
        user_name = self.keys.principal.name if self.keys.principal else ""
        self.format_raises.append(
            FormatRaise(self.at, state.format_version, command.format_version, command.operation.op, user_name)
        )
        state.format_version = command.format_version

    def _refuse_after_seal(self, command: DecodedCommand) -> Outcome:
        """Reject a command because the log is sealed: closed to writes for a change of consensus engine.

        A retry of a command that was applied before still gets the original outcome.
        """
        key = command.idempotency_key
        if key is not None and self.idempotency.was_applied(key, command.sequence):
            retry_outcome = self.idempotency.check_retry(key, command.data, self.settings, sequence=command.sequence)
            assert retry_outcome is not None
            return retry_outcome
        return Outcome(Status.SEALED, self.state.revision, SEALED)

    def _upgrade(self, command: Sequence[Any]) -> Sequence[Any]:
        return upgrade(command, self.state, self.settings)
