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
    """Remove the lease and its keys, up to `part_keys` and the limits of a command.

    Returns the number of keys deleted.
    """
    keys_max = COMMAND_KEYS_MAX
    bytes_left = COMMAND_REPLACED_BYTES_MAX
    if context.state.format_version >= LEASE_RULES_FORMAT:
        keys_max = WIDE_KEYS_MAX
        bytes_left = WIDE_BYTES_MAX

    for removed, (tkey, row) in enumerate(context.leases.records(lease)):
        bytes_left -= len(row) + (len(tkey) if context.state.sizes & LONG_KEYS else 0)
        if removed in (keys_max, part_keys) or bytes_left < 0:
            context.leases.end(lease)
            return removed
        context.keys.remove(tkey, row)
        context.work += LEASED_KEY_ROWS + len(row) // ROW_BYTES
        if context.is_pause_due():
            yield from context.pause()

    context.leases.drop(lease)
    return context.keys.changes
