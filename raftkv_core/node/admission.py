"""Checks every client command before it is queued.

Transports build commands with `raftkv_core.machine.commands`, which validates them. But a transport is a plugin, and
a faulty one must not be able to damage the log, so the node validates again. A batch that holds only puts, the common
case, costs a few C calls; any other batch is checked command by command.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import starmap
from typing import Any, Final

from raftkv_core import limits
from raftkv_core.claims.layout import is_claim
from raftkv_core.errors import InvalidRequest, NoSpace, Refused, RequestError
from raftkv_core.machine.apply import SEALED
from raftkv_core.machine.authors import split_author
from raftkv_core.machine.decode import BadCommand, decode_in_turn
from raftkv_core.machine.entries import command_weight, operation_of
from raftkv_core.machine.operations import Op, format_of, transactions
from raftkv_core.machine.state import StateMachine
from raftkv_core.machine.turns import INNER
from raftkv_core.node.batches import Batch, Sink
from raftkv_core.node.digest_check import DigestCheck
from raftkv_core.node.proposer import Proposer
from raftkv_core.node.space import SpaceWatch

__all__ = ["Admission"]

_CLIENTS: Final = frozenset(
    (
        Op.PUT,
        Op.DELETE,
        Op.TXN,
        Op.COMPACT,
        Op.SETTINGS,
        Op.LEASE_GRANT,
        Op.LEASE_KEEPALIVE,
        Op.LEASE_REVOKE,
        Op.ADD,
        Op.PUT_LEASED,
        Op.TXN_LEASED,
        Op.TXN_WIDE,
        Op.NAME_ADD,
        Op.NAME_REMOVE,
    )
)
"""Operations that clients may propose; only nodes propose the others."""

_PUTS: Final = (Op.PUT, Op.PUT_LEASED)
_IN_TURN: Final = int(Op.IN_TURN)
_BY: Final = int(Op.BY)
_FORM_OF_NAMES: Final = format_of(Op.BY)
_INNER_OPERATION: Final = INNER + 1
_FORM_OF_TURNS: Final = format_of(Op.IN_TURN)


class Admission:
    """Passes valid commands to the proposer and refuses the others at once."""

    def __init__(
        self,
        proposer: Proposer,
        machine: StateMachine,
        space: SpaceWatch,
        digest_check: DigestCheck,
        *,
        value_bytes: int,
        check_format: Callable[[int], None],
    ) -> None:
        """`value_bytes` is this node's limit for values. `check_format` raises a RequestError while commands of a
        format may not be proposed yet."""
        self._proposer = proposer
        self._machine = machine
        self._space = space
        self._digest_check = digest_check
        self._value_bytes = value_bytes
        self._check_format = check_format

    def propose(self, sink: Sink, token: int, commands: Sequence[bytes], deadline: float) -> None:
        """Queue the commands or fail them. `sink` gets one result for each, numbered from `token`."""
        if self._digest_check.faulty:
            sink.failed(Batch(sink, token, commands, deadline), self._digest_check.refusal())
            return
        try:
            operations = [command[1] for command in commands]
            if _BY in operations and self._machine.state.form >= _FORM_OF_NAMES:
                operations = [*map(operation_of, commands)]
            elif _IN_TURN in operations:
                if self._machine.state.form < _FORM_OF_TURNS and not self._knows_turns():
                    commands = [command[INNER:] if command[1] == _IN_TURN else command for command in commands]
                operations = [command[_INNER_OPERATION if command[1] == _IN_TURN else 1] for command in commands]
            puts = operations.count(Op.PUT) == len(commands) and max(map(len, commands)) <= self._value_bytes
        except IndexError:
            puts = False
        if puts and not self._machine.is_sealed and not (self._space.may_refuse and self._space.growth_refused()):
            self._proposer.add(Batch(sink, token, commands, deadline))
        else:
            self._one_by_one(sink, token, commands, deadline)

    def refuse_if_sealed(self) -> None:
        """Raise Refused if the store is sealed."""
        if self._machine.is_sealed:
            raise Refused(SEALED, code="sealed")

    def _knows_turns(self) -> bool:
        """Return whether every member knows IN_TURN. Without it, the inner commands are proposed as they are."""
        try:
            self._check_format(_FORM_OF_TURNS)
        except RequestError:
            return False
        return True

    def _one_by_one(self, sink: Sink, token: int, commands: Sequence[bytes], deadline: float) -> None:
        """Queue runs of valid commands as batches of their own, and refuse the commands between them."""
        run: list[bytes] = []
        weights: list[int] = []
        start = 0
        for place, command in enumerate(commands):
            try:
                weight = self._weigh(command)
            except RequestError as error:
                if run:
                    self._proposer.add(Batch(sink, token + start, run, deadline, weights))
                    run, weights = [], []
                sink.failed(Batch(sink, token + place, [command], deadline), error)
                continue
            if not run:
                start = place
            run.append(command)
            weights.append(weight)
        if run:
            self._proposer.add(Batch(sink, token + start, run, deadline, weights))

    def _weigh(self, command: bytes) -> int:
        """Return the weight of a command that may be proposed now; raise the client's error otherwise."""
        author, command = split_author(command)
        if len(command) > limits.COMMAND_BYTES_MAX:
            raise InvalidRequest(
                f"the command has {len(command)} bytes; the largest allowed has {limits.COMMAND_BYTES_MAX}",
                code="command_too_large",
            )
        try:
            decoded, command, turn, form = decode_in_turn(command)
        except BadCommand as error:
            raise InvalidRequest(f"malformed command: {error}", code="malformed") from error
        op = decoded[0]
        if command[1] != op:  # members check this byte to see whether they know the command
            raise InvalidRequest("malformed command: its operation must be encoded as one byte", code="malformed")
        if op not in _CLIENTS:
            raise InvalidRequest(
                "this command is reserved for nodes; use put, delete, txn, compact or settings",
                code="internal_command",
            )
        self._check_format(max(_FORM_OF_NAMES, form) if author else form)
        if decoded[1] is None:  # a command with an idempotency key may have been applied before the seal
            self.refuse_if_sealed()
        puts = _puts(decoded)
        largest = max((len(value) for _key, value, _lease in puts), default=0)
        if largest > self._value_bytes:
            raise InvalidRequest(
                f"the value has {largest} bytes; this node takes at most {self._value_bytes} (limits.value_bytes)",
                code="value_too_large",
            )
        key = decoded[1]
        if author and key is not None and (by := self._machine.names.authors.get(author)):
            key = by.scope + key
        if (
            (puts or op in (Op.LEASE_GRANT, Op.ADD))
            and (reason := self._space.growth_refused())
            and (key is None or not self._machine.remembers(key, turn))
            and not (puts and all(starmap(is_claim, puts)) and self._space.takes_claims())
        ):
            raise NoSpace(f"{reason}, then retry")
        return command_weight(decoded)


def _puts(decoded: Any) -> list[tuple[bytes, bytes, int]]:
    """Return key, value and lease of each key that the command would set."""
    if decoded[0] in _PUTS:
        return [decoded[2:5]]
    if decoded[0] in (Op.TXN, Op.TXN_LEASED):
        return [operation[1:4] for branch in decoded[3:5] for operation in branch if operation[0] in _PUTS]
    if decoded[0] == Op.TXN_WIDE:
        return [
            (operation[1], operation[2] or b"", operation[3] or 0)
            for _compares, operations in transactions(*decoded[2:])
            for operation in operations
            if operation[0] in (*_PUTS, Op.PUT_KEEPING)
        ]
    return []
