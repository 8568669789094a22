"""`raftkv etcd`: reads etcd's snapshots, and moves from a running etcd. DESIGN.md has the reasons."""

from __future__ import annotations

from typing import Final

from raftkv_core.commands import Op

__all__ = ["MOVE", "MOVE_OPERATIONS"]

MOVE: Final = "raftkv.etcd.Move/Propose"
"""The method of RaftKV's port that takes the commands."""
MOVE_OPERATIONS: Final = frozenset(bytes([op]) for op in Op if op.name.startswith("MOVE_"))
