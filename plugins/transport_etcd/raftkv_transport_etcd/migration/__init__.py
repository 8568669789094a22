"""`raftkv etcd`: converts etcd snapshots and migrates from a running etcd. See DESIGN.md for the rationale."""

from __future__ import annotations

from typing import Final

from raftkv_core.commands import Op

__all__ = ["MOVE", "MOVE_OPERATIONS"]

MOVE: Final = "raftkv.etcd.Move/Propose"
"""The gRPC method on RaftKV's etcd port that accepts migration commands."""
MOVE_OPERATIONS: Final = frozenset(bytes([op]) for op in Op if op.name.startswith("MOVE_"))
