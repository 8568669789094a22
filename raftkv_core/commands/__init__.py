"""Builds the commands that clients and nodes send to the state machine.

A command is one msgpack array, `[op, idempotency key | nil, arguments …]`. Only the functions here build them:

    put("a", b"1")  →  b"\\x95\\x01\\xc0…"

`builders/` has these functions by their audience: `keys` and `transactions` for programs; `users`, `administration`
and `migration` for admins; and `node`.

The encoding is part of the format, so the bytes are the same on every node. The classes in `typed/` list each
operation's arguments. They check a command before it is proposed and again when it is applied, where an invalid
command gets the outcome `INVALID`.

The operations inside a transaction have no idempotency keys of their own. `sequence_numbers.py` describes the prefix
of a command whose idempotency key is a sequence number, and `principal.py` the prefix that identifies the sending
user.
"""

from __future__ import annotations

from raftkv_core.commands.argument_validation import check_key, check_range
from raftkv_core.commands.builders.administration import (
    compact,
    format_10,
    quota_remove,
    quota_set,
    settings,
    skip_revisions,
)
from raftkv_core.commands.builders.keys import add, delete, lease_grant, lease_keepalive, lease_revoke, put
from raftkv_core.commands.builders.migration import move_copy, move_end, move_leases, move_names, move_replay
from raftkv_core.commands.builders.node import advertise
from raftkv_core.commands.builders.node import check as check
from raftkv_core.commands.builders.node import expire as expire
from raftkv_core.commands.builders.node import expire_part as expire_part
from raftkv_core.commands.builders.node import genesis as genesis
from raftkv_core.commands.builders.node import names_seen as names_seen
from raftkv_core.commands.builders.node import quota_count as quota_count
from raftkv_core.commands.builders.node import raise_limits as raise_limits
from raftkv_core.commands.builders.node import report as report
from raftkv_core.commands.builders.node import seal as seal
from raftkv_core.commands.builders.node import tick as tick
from raftkv_core.commands.builders.node import time as time
from raftkv_core.commands.builders.transactions import (
    Compare,
    Operation,
    compare,
    op_add,
    op_delete,
    op_delete_range,
    op_get,
    op_put,
    op_put_keeping,
    op_puts,
    op_range,
    op_txn,
    txn,
)
from raftkv_core.commands.builders.users import (
    name_add,
    name_add_exchanged,
    name_limit,
    name_remove,
    password_set,
    permission_set,
    permissions_remove,
    role_add,
    role_create,
    role_delete,
    role_grant,
    role_revoke,
    tokens_revoke,
    user_create,
    user_delete,
)
from raftkv_core.commands.cluster_settings import SETTINGS
from raftkv_core.commands.entries import check_entry
from raftkv_core.commands.key_permissions import ROOT_ROLE, RULES_MAX, Permission, Rules, rule_for
from raftkv_core.commands.lease_ids import LeaseIdGenerator
from raftkv_core.commands.opcodes import NO_BASE, Base, Op, Operator, Target
from raftkv_core.commands.row_encoding import decode_record
from raftkv_core.commands.typed.migration import MovedKey, MovedName, MovedRole
from raftkv_core.values import Outcome, Status

__all__ = [
    "NO_BASE",
    "ROOT_ROLE",
    "RULES_MAX",
    "SETTINGS",
    "Base",
    "Compare",
    "LeaseIdGenerator",
    "MovedKey",
    "MovedName",
    "MovedRole",
    "Op",
    "Operation",
    "Operator",
    "Outcome",
    "Permission",
    "Rules",
    "Status",
    "Target",
    "add",
    "advertise",
    "check_entry",
    "check_key",
    "check_range",
    "compact",
    "compare",
    "decode_record",
    "delete",
    "format_10",
    "lease_grant",
    "lease_keepalive",
    "lease_revoke",
    "move_copy",
    "move_end",
    "move_leases",
    "move_names",
    "move_replay",
    "name_add",
    "name_add_exchanged",
    "name_limit",
    "name_remove",
    "op_add",
    "op_delete",
    "op_delete_range",
    "op_get",
    "op_put",
    "op_put_keeping",
    "op_puts",
    "op_range",
    "op_txn",
    "password_set",
    "permission_set",
    "permissions_remove",
    "put",
    "quota_remove",
    "quota_set",
    "role_add",
    "role_create",
    "role_delete",
    "role_grant",
    "role_revoke",
    "rule_for",
    "settings",
    "skip_revisions",
    "tokens_revoke",
    "txn",
    "user_create",
    "user_delete",
]
