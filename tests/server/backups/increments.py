"""Makes, merges and restores increments."""

import time

from raftkv_server.backups import Follower, merge_backup
from raftkv_server.fsm.snapshots.new_epoch import base_revision, begin_new_epoch
from tests.server.backups.following import take_full
from tests.server.fsm.harness import Node, genesis

OTHER_EPOCH = b"e" * 16


def do(node, *commands, **options):
    outcomes = node.do(*commands, **options)
    assert [outcome.status for outcome in outcomes] == [0] * len(commands), outcomes


async def begin(store):
    follower = Follower(store)
    _position, full = await take_full(follower)
    return follower, full


def merged(tmp_path, full, *increments):
    merge_backup([full], [[each] for each in increments], tmp_path / "merged")
    return (tmp_path / "merged").read_bytes()


def restored(node, backup):
    """Return a node in a new epoch on the backup's data."""
    new = Node(node.storages)
    new.install(backup)
    with new.storage.write() as txn:
        begin_new_epoch(txn)
        txn.commit()
    new.machine.reload()
    base = base_revision(new.machine.revision, new.machine.identity, time.time())
    do(new, genesis(history=OTHER_EPOCH, base_revision=base, base=new.machine.state.base))
    new.commit()
    return new
