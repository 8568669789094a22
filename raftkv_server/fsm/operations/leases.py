"""Handlers that grant, renew, revoke and expire leases. `fsm/leases.py` stores the leases."""

from __future__ import annotations

from typing import Final

from raftkv_core.commands.typed import leases
from raftkv_core.limits import COMMAND_KEYS_MAX, COMMAND_REPLACED_BYTES_MAX, WIDE_BYTES_MAX, WIDE_KEYS_MAX
from raftkv_core.values import Status
from raftkv_server.fsm.context import ApplyContext
from raftkv_server.fsm.keys.range_txn import ROW_BYTES, Steps
from raftkv_server.fsm.leases import LEASE_RULES_FORMAT
from raftkv_server.fsm.operations.handler_registry import applies
from raftkv_server.fsm.size_limits import LONG_KEYS
from raftkv_server.fsm.storage.buffer import CommandRefused

LEASED_KEY_ROWS: Final = 20
"""Cost of deleting one leased key, in rows of work.

Each step between yields must stay at a few milliseconds: a heartbeat and its response wait for several steps, and on
a busy host each takes many times as long.
"""


@applies(leases.LeaseGrant)
def _grant(context: ApplyContext, grant: leases.LeaseGrant) -> None:
    context.leases.grant(grant.lease, grant.ttl_ms, context.settings["tick_ms"])


@applies(leases.LeaseKeepalive)
def _keep_alive(context: ApplyContext, keepalive: leases.LeaseKeepalive) -> list[int]:
    return context.leases.keep_alive(keepalive.leases, context.settings["tick_ms"])


@applies(leases.LeaseRevoke)
def _revoke(context: ApplyContext, revoke: leases.LeaseRevoke) -> Steps[int]:
    if not context.leases.exists(revoke.lease):
        raise CommandRefused(Status.LEASE_NOT_FOUND, f"there is no lease {revoke.lease}: expired, revoked or unknown")
    context.leases.check_revoke(revoke.lease)
    return (yield from _remove_lease(context, revoke.lease))


@applies(leases.Expire, leases.ExpirePart)
def _expire(context: ApplyContext, expire: leases.Expire) -> Steps[int]:
    if not context.leases.is_over(expire.lease, expire.expiry_ms, context.settings["tick_ms"]):
        return 0
    part_keys = expire.keys_max if isinstance(expire, leases.ExpirePart) else None
    return (yield from _remove_lease(context, expire.lease, part_keys))


def _remove_lease(context: ApplyContext, lease: int, part_keys: int | None = None) -> Steps[int]:
    """Delete a lease and its keys, yielding regularly to the event loop. Returns the number of keys deleted.

    Stops after `part_keys` keys, if given, or at the limits of one command. The lease is then marked as expired, and
    later commands delete the rest.
    """
    has_wide_limits = context.state.format_version >= LEASE_RULES_FORMAT
    keys_max = WIDE_KEYS_MAX if has_wide_limits else COMMAND_KEYS_MAX
    bytes_left = WIDE_BYTES_MAX if has_wide_limits else COMMAND_REPLACED_BYTES_MAX
    store_allows_long_keys = context.state.sizes & LONG_KEYS

    for deleted_count, (storage_key, row) in enumerate(context.leases.records(lease)):
        bytes_left -= len(row)
        if store_allows_long_keys:
            # Keys count toward the limit only in a store whose limit on their length was raised.
            bytes_left -= len(storage_key)
        has_deleted_enough_keys = deleted_count in (keys_max, part_keys)
        if has_deleted_enough_keys or bytes_left < 0:
            context.leases.mark_expired(lease)
            return deleted_count
        context.keys.remove(storage_key, row)
        # The work done, measured in rows, decides when a pause is due.
        context.work += LEASED_KEY_ROWS + len(row) // ROW_BYTES
        if context.is_pause_due():
            yield from context.pause()

    context.leases.drop(lease)
    # The command has changed no keys but the deleted ones.
    return context.keys.changes
