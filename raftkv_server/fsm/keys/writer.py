"""Sets and deletes keys and keeps history, leases, quotas, the state hash and counters in step.

Operations change keys only through `KeyWriter`. Plain puts have fast paths that write the same bytes
(`put_fast_path.py` and `bulk_put.py`), and the initial copy of a migration writes records without a history.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftkv_core.commands.row_encoding import (
    CHANGE_DELETE,
    CHANGE_KEY,
    CHANGE_OVERHEAD,
    CHANGE_PUT,
    KEY_PREFIX,
    RECORD_HEAD,
    encode_change,
    encode_pointer,
    encode_record,
    row_hash,
    user_key,
)
from raftkv_core.limits import (
    COMMAND_KEYS_MAX,
    COMMAND_REPLACED_BYTES_MAX,
    VALUE_BYTES_MAX,
    WIDE_BYTES_MAX,
    WIDE_KEYS_MAX,
)
from raftkv_core.values import WRITER, Status
from raftkv_server.fsm.keys.put_fast_path import remove_tombstone
from raftkv_server.fsm.leases import Leases
from raftkv_server.fsm.quotas import Quotas
from raftkv_server.fsm.revision_times import TIMES_FORMAT
from raftkv_server.fsm.size_limits import largest
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.meta import DIGEST_MASK, State
from raftkv_server.fsm.users import Principal, Users

__all__ = ["KeyWriter"]


class KeyWriter:
    """Applies the key writes and deletes of the current command. Its methods may raise CommandRefused."""

    def __init__(self, buffer: WriteBuffer, state: State, users: Users, leases: Leases, quotas: Quotas) -> None:
        self._buffer = buffer
        self._state = state
        self._users = users
        self._leases = leases
        self._quotas = quotas
        self.principal: Principal | None = None
        """The user that sent the current command."""
        self.begin_command()

    def begin_command(self) -> None:
        self.revision = self._state.revision + 1
        """The revision of the command's changes."""
        self.changes = 0
        """The number of key changes that the command has made so far."""
        self.touched = self.touched_bytes = self.compared_bytes = 0
        """The keys and bytes that count against the command's limits."""
        self._touched_max = COMMAND_KEYS_MAX
        self._touched_bytes_max = COMMAND_REPLACED_BYTES_MAX

    def use_wide_limits(self) -> None:
        """Let the current command touch more keys and bytes, as a nested or large-range transaction may."""
        self._touched_max = WIDE_KEYS_MAX
        self._touched_bytes_max = WIDE_BYTES_MAX

    def get(self, key: bytes) -> bytes | None:
        """Return the key's encoded record; None if it has none."""
        return self._buffer.get_or_verify_absence("kv", KEY_PREFIX + key)

    def set(
        self,
        key: bytes,
        value: bytes,
        lease: int | None,
        attributes: Mapping[str, str] | None,
        lifetime: tuple[int, int] | None = None,
    ) -> bytes | None:
        """Write a new version of the key, and return the encoded record that it replaces, if any.

        The key is attached to `lease`, which the sender must be allowed to use. 0 means no lease, and None keeps the
        key's present one. A `lifetime` (time to live and tick, in ms) creates that lease for this key alone.
        """
        if lease and lifetime:
            self._leases.grant_for_key(lease, key, *lifetime)
        elif lease:
            self._leases.attach(lease, key)
        if len(value) > VALUE_BYTES_MAX:
            # The value exceeds the default limit, but this store may have been given a higher one.
            self._check_raised_value_limit(value)

        old_record = self._buffer.get("kv", KEY_PREFIX + key)
        attributes = self._with_writer_attribute(attributes)
        self.count_toward_command_limit(0 if old_record is None else len(old_record))
        if self._quotas.prefixes:
            self._quotas.add_pending_usage(key, old_record, value)
        self._write_record(key, value, lease, attributes, old_record)
        return old_record

    def _check_raised_value_limit(self, value: bytes) -> None:
        """Raise CommandRefused unless the store's limit on values was raised enough for `value`."""
        bytes_max = largest(self._state.sizes)["value_bytes"]
        if len(value) > bytes_max:
            message = f"the value would have {len(value)} bytes; the limit is {bytes_max}"
            raise CommandRefused(Status.TOO_LARGE, message)

    def _with_writer_attribute(self, attributes: Mapping[str, str] | None) -> Mapping[str, str] | None:
        """Return the attributes to store, in which `WRITER` names the user that sent the command."""
        if self.principal is not None:
            return {**(attributes or {}), WRITER: self.principal.name}
        if attributes and self._users.number:
            # Once there are users, a client must not be able to forge the writer.
            return {name: text for name, text in attributes.items() if name != WRITER}
        return attributes

    def _write_record(
        self, key: bytes, value: bytes, lease: int | None, attributes: Mapping[str, str] | None, old: bytes | None
    ) -> None:
        """Replace the record `old`, and update the history and counters. If `lease` is None, the lease stays."""
        state = self._state
        storage_key = KEY_PREFIX + key
        revision = self.revision
        sub_revision = self.changes
        if old is not None:
            _form, _flags, create_revision, old_revision, version, old_lease, old_sub = RECORD_HEAD.unpack_from(old)
            if lease is None:
                lease = old_lease
            record = encode_record(create_revision, revision, version + 1, lease, sub_revision, value, attributes)
            previous_change = (old_revision, old_sub)
            state.kv_digest -= row_hash(key, old)
            state.live_bytes += len(record) - len(old)
            if old_lease and old_lease != lease:
                self._leases.detach(old_lease, key)
        else:
            record = encode_record(revision, revision, 1, lease or 0, sub_revision, value, attributes)
            previous_change = remove_tombstone(self._buffer, storage_key, state.compacted)
            state.keys += 1
            state.live_bytes += len(storage_key) + len(record)

        state.kv_digest = (state.kv_digest + row_hash(key, record)) & DIGEST_MASK
        self._buffer.put("kv", storage_key, record)
        self._record_change(CHANGE_PUT, key, previous_change, old)

    def remove(self, storage_key: bytes, old: bytes) -> None:
        """Delete a key whose current record is `old`. Call `count_toward_command_limit` first."""
        buffer = self._buffer
        state = self._state
        key = user_key(storage_key)
        _form, _flags, _create, mod, _version, lease, old_sub = RECORD_HEAD.unpack_from(old)
        if lease:
            self._leases.detach(lease, key)

        state.kv_digest = (state.kv_digest - row_hash(key, old)) & DIGEST_MASK
        if self._quotas.prefixes:
            self._quotas.add_pending_usage(key, old, None)

        state.keys -= 1
        state.live_bytes -= len(storage_key) + len(old)
        buffer.put("kv", storage_key, None)
        buffer.put("tombstones", storage_key, encode_pointer(self.revision, self.changes))
        writer = self.principal.name if self.principal is not None and state.format_version >= TIMES_FORMAT else ""
        self._record_change(CHANGE_DELETE, key, (mod, old_sub), old, writer)

    def _record_change(
        self, op: int, key: bytes, prev: tuple[int, int], preimage: bytes | None, writer: str = ""
    ) -> None:
        """Append a change of `key` to the history, and link the key's previous change `prev` to it."""
        buffer = self._buffer
        state = self._state
        row = encode_change(op, key, prev, state.history_total, preimage, writer)
        buffer.put("changes", CHANGE_KEY.pack(self.revision, self.changes), row)
        if prev[0] > state.compacted:
            buffer.put("next", CHANGE_KEY.pack(*prev), encode_pointer(self.revision, self.changes))
        state.history_total += CHANGE_OVERHEAD + len(row)
        self.changes += 1

    def count_toward_command_limit(self, size: int) -> None:
        """Count a key and `size` bytes against what one command may touch. Raises CommandRefused."""
        self.touched += 1
        self.touched_bytes += size
        if self.touched > self._touched_max:
            raise CommandRefused(Status.TOO_LARGE, f"the command touches more than {self._touched_max} keys")
        if self.touched_bytes > self._touched_bytes_max:
            raise CommandRefused(
                Status.TOO_LARGE, f"the command touches more than {self._touched_bytes_max} bytes of records"
            )
