"""Builds the commands of programs: writes of keys, and leases."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftkv_core.commands.builders.encoding import encode_command, encode_operation
from raftkv_core.commands.lease_ids import LeaseIdGenerator
from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.plain_puts import is_plain_put
from raftkv_core.commands.typed.keys import (
    Add,
    Delete,
    KeyWrite,
    Put,
    PutLeased,
)
from raftkv_core.commands.typed.leases import LeaseGrant, LeaseKeepalive, LeaseRevoke

__all__ = ["add", "delete", "lease_grant", "lease_keepalive", "lease_revoke", "put", "put_operation"]


def put(
    key: bytes,
    value: bytes,
    *,
    lease: int = 0,
    ttl_ms: int = 0,
    attributes: Mapping[str, str] | None = None,
    want_previous: bool = False,
    idempotency_key: bytes | None = None,
) -> bytes:
    """Build a command that sets a key, detaching the key from its previous lease.

    With `lease`, the key is attached to that lease, which must exist. With `ttl_ms`, the key gets a new lease of its
    own, which is removed when the key is deleted or overwritten. `lease` is then the id of the new lease, for callers
    that need to know it.
    """
    if ttl_ms == 0 and is_plain_put(key, value, lease, attributes, want_previous):
        return encode_command(Op.PUT, idempotency_key, key, value, 0, None, False)
    return encode_operation(
        put_operation(key, value, lease, ttl_ms, attributes, want_previous, idempotency_key), idempotency_key
    )


def put_operation(  # noqa: PLR0917 - in the order of the encoding
    key: bytes,
    value: bytes,
    lease: int,
    ttl_ms: int,
    attributes: Mapping[str, str] | None,
    want_previous: bool,
    idempotency_key: bytes | None = None,
) -> KeyWrite:
    """Return a `PutLeased` if the put has a lease or TTL, else a `Put`, which members of every release can read."""
    if lease == 0 and ttl_ms == 0:
        return Put(key, value, lease, _attributes_dict(attributes), want_previous)
    if lease == 0:
        lease = LeaseIdGenerator(idempotency_key)()
    return PutLeased(key, value, lease, ttl_ms, _attributes_dict(attributes), want_previous)


def _attributes_dict(attributes: Mapping[str, str] | None) -> Any:
    """Convert attributes for encoding: to a dictionary, or None if there are none. Invalid types are left for the
    checks to refuse."""
    if isinstance(attributes, Mapping):
        return dict(attributes) or None
    return attributes


def add(key: bytes, delta: int, *, idempotency_key: bytes | None = None) -> bytes:
    """Build a command that adds `delta` to a key's decimal value.

    A missing key counts as 0. The key keeps its lease and attributes.
    """
    return encode_operation(Add(key, delta), idempotency_key)


def delete(
    key: bytes,
    end: bytes | None = None,
    *,
    want_previous: bool = False,
    idempotency_key: bytes | None = None,
) -> bytes:
    """Build a command that deletes one key, or the range [key, end). An `end` of b"" means no upper bound."""
    return encode_operation(Delete(key, end, want_previous), idempotency_key)


def lease_grant(lease: int, ttl_ms: int, *, idempotency_key: bytes | None = None) -> bytes:
    """Build a command that grants a lease. The caller chooses a random id from 1 to 2^63 - 1.

    Keys attached to the lease are deleted when it expires or is revoked.
    """
    return encode_operation(LeaseGrant(lease, ttl_ms), idempotency_key)


def lease_keepalive(leases: Sequence[int]) -> bytes:
    """Build a command that renews each lease for its full TTL."""
    return encode_operation(LeaseKeepalive(leases))


def lease_revoke(lease: int, *, idempotency_key: bytes | None = None) -> bytes:
    """Build a command that revokes a lease and deletes its keys."""
    return encode_operation(LeaseRevoke(lease), idempotency_key)
