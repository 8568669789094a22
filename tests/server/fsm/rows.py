"""Fills a state machine with rows, and lists its quotas."""

from __future__ import annotations

from raftkv_core import commands
from raftkv_core.commands import txn
from raftkv_core.values import Quota
from raftkv_server.fsm import quotas
from tests.server.fsm.checks import Pending
from tests.server.fsm.harness import Node


def listed(node: Node) -> list[Quota]:
    return quotas.read_quotas(Pending(node.machine))


def load(node: Node, count: int) -> None:
    for first in range(0, count, 1_000):
        keys = [b"many/%06d" % number for number in range(first, min(count, first + 1_000))]
        node.do(txn([], commands.op_puts(keys, keys)))
    node.commit()


def attach(count: int, value: bytes = b"", lease: int = 7) -> list[bytes]:
    puts = [commands.op_put(b"%d/%05d" % (lease, number), value, lease=lease) for number in range(count)]
    size = 1 if value else 1_000
    return [txn([], puts[first : first + size]) for first in range(0, count, size)]
