"""Stores the outcomes of commands by idempotency key, so that a retry gets the same result and is not applied again.

A row of the table `dedupe` contains a hash of the command, its expiry and the result. Commands with sequence numbers
(`commands/sequence_numbers.py`) share one row, under the client id from their keys. The shared row also contains the
last sequence number, before the result. Such a row is kept for one to two times the configured time, so that not
every write has to move it in the expiry index.

A user's idempotency keys are prefixed with its `Principal.scope`. A user may hold only as many keys as the table
still has free slots. So however many users reach their limit, capacity remains for another user.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

import msgpack
import xxhash

from raftkv_core.commands.plain_puts import decode_sequenced_put
from raftkv_core.commands.row_encoding import ROW_OVERHEAD, check_head
from raftkv_core.commands.sequence_numbers import INNER_OFFSET, split_sequence_number
from raftkv_core.limits import FORMAT
from raftkv_core.values import Outcome, Status
from raftkv_server.fsm.storage.aux_rows import AuxRows, Expiries, expiry_ms
from raftkv_server.fsm.storage.buffer import WriteBuffer
from raftkv_server.fsm.storage.meta import State
from raftkv_server.fsm.users import Principal

__all__ = ["IdempotencyTable"]

_HEAD: Final = bytes((FORMAT, 0))
_SEQUENCE_HEAD: Final = b"\x93\xcf"
"""The start of an array of three elements, the first being a sequence number in 8 bytes."""
_REQUEST_HASH: Final = slice(2, 10)
_EXPIRY: Final = slice(10, 18)
_RESULT: Final = slice(18, None)
"""The fields of a row, after its format and flags."""
_NIL: Final = b"\xc0"
_pack: Final = msgpack.Packer(autoreset=True).pack
EXPIRED_KEYS_MAX: Final = 256
"""The maximum number of expired idempotency keys that one clock tick removes."""


_LastWrite = tuple[int, int, bytes, bytes]
"""A client's last write: sequence number, resulting revision, prefixed command, and expiry of the client's row."""


class IdempotencyTable:
    """Deduplicates retried commands by idempotency key. Methods take the current replicated `settings`."""

    def __init__(self, buffer: WriteBuffer, state: State, aux: AuxRows) -> None:
        self._buffer = buffer
        self._state = state
        self._aux = aux
        self._expiries = Expiries(buffer, "dedupe_expiry")
        self.sequences: dict[bytes, _LastWrite] = {}
        """The last writes, by client id, that `flush_sequence_numbers` has yet to write."""
        self._keys_of: Counter[bytes] = Counter()
        self._bytes_of: Counter[bytes] = Counter()
        """Number and size of the stored idempotency keys, per user scope."""
        for key, row in buffer.txn.scan("dedupe", b"\x00", b"\x01"):
            self._count(key, 1, ROW_OVERHEAD + len(key) + len(row))

    def _put(self, key: bytes, row: bytes | None) -> None:
        """Store an idempotency record, or delete it if `row` is None, and update the usage counters."""
        state = self._state
        rows_before = state.aux_rows
        bytes_before = state.aux_bytes
        self._aux.put("dedupe", key, row)
        added_rows = state.aux_rows - rows_before
        added_bytes = state.aux_bytes - bytes_before

        state.dedupe_keys += added_rows
        state.dedupe_bytes += added_bytes
        has_user_scope = key[0] == 0
        if has_user_scope:
            self._count(key, added_rows, added_bytes)

    def _count(self, key: bytes, rows: int, size: int) -> None:
        scope = key[: key.find(0, 1) + 1]
        self._keys_of[scope] += rows
        self._bytes_of[scope] += size
        if not self._keys_of[scope]:
            del self._keys_of[scope], self._bytes_of[scope]

    def _why_full(self, settings: Mapping[str, int], principal: Principal | None, *, is_format_1: bool) -> str:
        """Return an error message if the table or the user's share of it is full; otherwise ""."""
        keys = self._state.dedupe_keys
        size = self._state.dedupe_bytes
        free_keys = settings["dedupe_keys"] - keys
        free_bytes = settings["dedupe_bytes"] - size
        if free_keys <= 0 or (free_bytes <= 0 and not is_format_1):
            what = f"{keys} idempotency keys are stored, in {size} bytes"
        elif principal is not None and (
            self._keys_of[principal.scope] >= free_keys or self._bytes_of[principal.scope] >= free_bytes
        ):
            what = f"{principal.name} has {self._keys_of[principal.scope]} idempotency keys, the most for one user"
        else:
            return ""

        return f"{what}; no more are admitted (settings dedupe_keys, dedupe_bytes); retry when some have expired"

    def was_applied(self, key: bytes, sequence: int = 0) -> bool:
        """Return whether the command with this key was applied, so that a retry would only replay its result.

        `sequence` is its sequence number, if it has one.
        """
        row = self._buffer.get("dedupe", split_sequence_number(key)[0]) if sequence else None
        last_sequence = 0 if row is None else _last_sequence(row)
        if last_sequence:
            return last_sequence == sequence
        return self._buffer.get("dedupe", key) is not None

    def sequence_of(self, key: bytes) -> int:
        """Return the sequence number in an idempotency key whose command lacks `SEQUENCED_HEAD`.

        Returns 0 unless the same client has sent sequenced commands before.
        """
        client_id, sequence = split_sequence_number(key)
        row = self._buffer.get("dedupe", client_id) if sequence else None
        return sequence if row is not None and _last_sequence(row) else 0

    def check_retry(
        self,
        key: bytes,
        data: bytes,
        settings: Mapping[str, int],
        *,
        sequence: int = 0,
        is_format_1: bool = False,
        principal: Principal | None = None,
    ) -> Outcome | None:
        """Return the stored result if the command `data` is a retry, a rejection, or None if it must be executed.

        A client may number its writes from 1 (`sequence`; 0 if it does not). Only its last result is then stored,
        under the client id in the idempotency `key`. `is_format_1` marks a command of the first release.
        """
        revision = self._state.revision
        row = None
        if sequence:
            client_id, _sequence_in_key = split_sequence_number(key)
            row = self._buffer.get("dedupe", client_id)
        last_sequence = 0 if row is None else _last_sequence(row)
        is_next_write_of_known_client = 0 < last_sequence < sequence
        if is_next_write_of_known_client:
            return None
        if not last_sequence:
            # A write without a number is stored under its whole key. So is a numbered write whose first attempt was
            # sent without its number, because some members still ran an older release.
            row = self._buffer.get("dedupe", key) or row

        is_superseded = last_sequence > sequence
        has_client_expired = row is None and sequence > 1
        if is_superseded or has_client_expired:
            # No result is stored any more, so executing the write could apply it twice. It is rejected.
            return _sequence_passed(last_sequence, revision)

        if row is None:
            # The command is new. It may run only if the table has space for its result.
            why_full = self._why_full(settings, principal, is_format_1=is_format_1)
            return Outcome(Status.DEDUPE_FULL, revision, why_full) if why_full else None
        return _replay_outcome(row, data, revision)

    def next_put(
        self, data: bytes, revision: int, settings: Mapping[str, int], scope: bytes = b""
    ) -> tuple[bytes, bytes, bytes, _LastWrite] | None:
        """Fast path: decode a put without options that advances a known client's sequence number.

        Returns key, value, client id and last-write record, or None if the command needs the general path. A caller
        that executes the put at `revision` must add the last-write record to `sequences`, under the client id.
        """
        put = decode_sequenced_put(data)
        if put is None:
            return None
        idempotency_key, key, value = put
        client_id, number = split_sequence_number(scope + idempotency_key)
        before = self.sequences.get(client_id) or self._previous_write(client_id, settings)
        if before is None or number <= before[0]:
            return None
        return key, value, client_id, (number, revision, data, before[3])

    def _previous_write(self, client_id: bytes, settings: Mapping[str, int]) -> _LastWrite | None:
        """Return the record of a client's last write with a sequence number, for the fast path of puts.

        Returns None if there is no such record, or if its expiry must be extended.
        """
        row = self._buffer.get("dedupe", client_id) if client_id else None
        if row is None:
            return None
        last = _last_sequence(row)
        if not last or _expiry(row) < self._expiry(settings):
            return None
        return last, 0, b"", row[_EXPIRY]

    def flush_sequence_numbers(self) -> None:
        """Flush the pending client sequence numbers from `next_put` to the `dedupe` table.

        Call this before reading these rows or their counters. They are written late because most would be replaced at
        once.
        """
        if not self.sequences:
            return
        sequences = self.sequences
        self.sequences = {}
        for client_id, (number, revision, data, expiry) in sequences.items():
            answer = _SEQUENCE_HEAD + number.to_bytes(8, "big") + _pack(revision) + _NIL
            self._put(client_id, _HEAD + _request_hash(data[INNER_OFFSET:]) + expiry + answer)

    def _expiry(self, settings: Mapping[str, int]) -> int:
        """Return the earliest allowed expiry of an idempotency key that is stored now."""
        return expiry_ms(self._state, settings["dedupe_ttl_ms"], settings["tick_ms"])

    def remember(
        self, key: bytes, data: bytes, outcome: Outcome, settings: Mapping[str, int], *, sequence: int = 0
    ) -> None:
        """Store the outcome of the command `data` under its idempotency `key`, so that a retry gets the same result.

        If the client numbers its writes (`sequence`), they share one row, which holds only the last outcome.
        """
        packed = msgpack.packb([outcome.revision, outcome.payload])
        is_payload_too_large = len(packed) > settings["dedupe_outcome_bytes"]
        if is_payload_too_large:
            packed = msgpack.packb([outcome.revision, None])

        expiry = self._expiry(settings)
        if sequence:
            # This inserts the sequence number as the msgpack array's first element.
            packed = _SEQUENCE_HEAD + sequence.to_bytes(8, "big") + packed[1:]
            row_key, _number = split_sequence_number(key)
            expiry = self._extend_client_expiry(row_key, expiry, settings["dedupe_ttl_ms"])
        else:
            row_key = key
            self._expiries.add(expiry, row_key)

        self._put(row_key, _HEAD + _request_hash(data) + expiry.to_bytes(8, "big") + packed)

    def _extend_client_expiry(self, client_id: bytes, earliest_expiry: int, ttl_ms: int) -> int:
        """Make a client's row last until at least `earliest_expiry` in the expiry index, and return its expiry."""
        row = self._buffer.get("dedupe", client_id)
        stored_expiry = 0 if row is None else _expiry(row)
        if stored_expiry >= earliest_expiry:
            return stored_expiry

        if stored_expiry:
            self._expiries.remove(stored_expiry, client_id)
        # The extra TTL saves the client's next writes from moving the row in the index again.
        expiry = earliest_expiry + ttl_ms
        self._expiries.add(expiry, client_id)
        return expiry

    def forget_expired(self) -> None:
        """Remove up to `EXPIRED_KEYS_MAX` expired idempotency keys."""
        for expiry, key in self._expiries.due(self._state.clock_ms, EXPIRED_KEYS_MAX):
            self._expiries.remove(expiry, key)
            self._put(key, None)

    @property
    def has_expired(self) -> bool:
        """Whether expired idempotency keys remain for the next clock tick to remove."""
        return bool(self._state.dedupe_keys and self._expiries.due(self._state.clock_ms, 1))


def _sequence_passed(last_sequence: int, store_revision: int) -> Outcome:
    """Return the rejection of a numbered write whose result is gone. `last_sequence` is 0 if it has expired."""
    reason = (
        f"a later write (turn={last_sequence}) was already applied"
        if last_sequence
        else "this idempotency key has expired"
    )
    return Outcome(Status.TURN_PASSED, store_revision, f"{reason}; use a new idempotency key and turn=1")


def _replay_outcome(row: bytes, data: bytes, store_revision: int) -> Outcome:
    """Return the outcome stored in `row`, or a rejection if it belongs to another command than `data`."""
    check_head("remembered idempotency key", row)
    if row[_REQUEST_HASH] != _request_hash(data):
        return Outcome(
            Status.IDEMPOTENCY_MISMATCH,
            store_revision,
            "this idempotency key was used with another request; use a new key",
        )

    *_sequence, revision, payload = msgpack.unpackb(row[_RESULT])
    return Outcome(Status.OK, revision, payload, True)


def _request_hash(data: bytes) -> bytes:
    return xxhash.xxh3_64_digest(data)


def _expiry(row: bytes) -> int:
    return int.from_bytes(row[_EXPIRY], "big")


def _last_sequence(row: bytes) -> int:
    """Return the client's last sequence number from an idempotency record; 0 if the record is for a single
    command.
    """
    return int.from_bytes(row[20:28], "big") if row[18:20] == _SEQUENCE_HEAD else 0
