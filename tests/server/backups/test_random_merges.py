"""After any commands, a full backup merged with increments equals a full backup at the same cut."""

import asyncio
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core.commands import Op
from raftkv_server.backups import BackupGap, BackupPosition, Follower, merge_backup
from raftkv_server.fsm.snapshots import incremental_backup_pages
from raftkv_server.fsm.snapshots.incremental_backup_format import Rows, read_frames
from raftkv_testing.verify import contradictions
from tests.server.backups.following import DrivenStore, promised, take_full
from tests.server.fsm.harness import Node, Storages, genesis, small_bounds
from tests.server.fsm.strategies import Sender, actions, examples, long_lists, small_model, weighted

_leased = st.tuples(
    st.just(Op.PUT),
    st.tuples(
        st.just(Op.PUT),
        st.sampled_from([b"a", b"b", b"ab"]),
        st.just(b""),
        st.tuples(st.sampled_from([7, 8, 9]), st.sampled_from([0, 1_000])),
        st.none(),
        st.just(False),
    ),
    st.none(),
)
_entries = st.lists(weighted((6, actions), (1, _leased)), min_size=1, max_size=4)
_steps = weighted(
    (6, st.tuples(st.just("entry"), _entries)),
    (3, st.tuples(st.just("cut"), st.lists(_entries, max_size=3), st.sampled_from([False, False, False, True]))),
    (1, st.tuples(st.just("full"), st.lists(_entries, max_size=2))),
    (1, st.tuples(st.just("new leader"))),
)
_pages = st.sampled_from([(1, 100), (1, 2), (150, 3), (1 << 20, 100)])
"""The most bytes and changes in a page."""


class Backups:
    """Does what a backup service does, and checks a restore after each cut."""

    def __init__(self, node, folder):
        self.node, self.file = node, folder / "merged"
        self.sender = Sender(small_model())
        self.sender.model.execute(opening := genesis(), 1)
        node.do(opening)
        self.store = DrivenStore(node)
        self.store.meanwhile = lambda: self.waiting and self.apply(self.waiting.pop())
        self.waiting, self.store.last_cut = [], b""
        self.follower = Follower(self.store)
        self.fulls, self.increments = [], []

    def apply(self, batch):
        encoded = []
        for action in batch:
            command = self.sender.encode(action, 1)
            self.sender.model.execute(command.data, 1, valid=command.valid)
            encoded.append(command.data)
        self.node.do(*encoded)

    async def full(self):
        self.fulls.append(await take_full(self.follower))

    def change_leader(self):
        newest = max(
            (position for position, _data in self.increments + self.fulls[::-1]), key=lambda each: each.index
        )
        if newest == self.fulls[-1][0]:  # the chain from older full backups ends here
            del self.fulls[:-1]
        self.follower = Follower(self.store, msgspec.json.decode(msgspec.json.encode(newest), type=BackupPosition))

    async def cut(self, with_full):
        chunks = []
        try:
            async for chunk in self.follower.increment(0):
                chunks.append(chunk)
                if with_full and len(chunks) == 1:
                    await self.full()
        except BackupGap:
            assert self.node.machine.compacted > self.follower.position.revision
            self.follower, self.fulls, self.increments = Follower(self.store), [], []
            await self.full()
            return
        if chunks:
            self.increments.append((self.follower.position, b"".join(chunks)))
            resets = [frame.is_reset for frame in read_frames(chunks) if isinstance(frame, Rows)]
            assert self.follower.has_reset == any(resets)
        self.check(is_idle=not chunks)

    def check(self, is_idle):
        """The oldest and the newest full backup both lead to the store as it was at the last read of a cut."""
        cut = self.follower.position
        usable = [each for each in self.fulls if is_idle or each[0].index <= cut.index]
        for position, data in {usable[0], usable[-1]}:
            later = [[increment] for at, increment in self.increments if at.index > position.index]
            merged = merge_backup([data], later, self.file)
            found, wanted = promised(self.file.read_bytes()), promised(self.store.last_cut)
            if is_idle:  # only entries without a change have followed
                for each in (found, wanted):
                    each.pop("members", None)
                    state = each["meta"][b"state"]
                    state.index = state.clock_ms = state.tick_max_ms = 0
            assert found == wanted
            assert (merged.revision, merged.keys, merged.keys_digest) == (cut.revision, cut.keys, cut.keys_digest)
            assert cut.rows_digest in ("", merged.rows_digest)
        with Node(self.node.storages) as restored:
            restored.install(self.file.read_bytes())
            with restored.storage.read() as txn:
                assert contradictions(txn) == []


async def _run(backups, plan):
    await backups.full()
    for name, *rest in [*plan, ("cut", [], False)]:
        if name == "entry":
            backups.apply(*rest)
        elif name == "new leader":
            backups.change_leader()
        else:
            backups.waiting = [*rest[0]]
            await (backups.full() if name == "full" else backups.cut(rest[1]))


def _check_plan(folder, plan, page):
    sizes = {"PAGE_BYTES": page[0], "PAGE_CHANGES": page[1], "ROWS_AT_ONCE": 2}
    with (
        small_bounds(),
        mock.patch.multiple(incremental_backup_pages, **sizes),
        Node(Storages("memory", folder)) as node,
    ):
        asyncio.run(_run(Backups(node, folder), plan))


@given(long_lists(_steps, 20), _pages)
@examples(8)
def test_merged_backup_equals_the_store_at_its_revision(tmp_path_factory, plan, page):
    """Whatever is written between the pages of an increment, during a full backup or around a change of leader, the
    merged file has the keys, names, leases, settings and quotas of one moment. Without an increment, nothing
    changed."""
    _check_plan(tmp_path_factory.mktemp("merge"), plan, page)


@pytest.mark.long
@pytest.mark.timeout(1_800)
@given(long_lists(_steps, 40), _pages)
@examples(100)
def test_merged_backup_equals_the_store_in_long_runs(tmp_path_factory, plan, page):
    """The same, with more and longer plans."""
    _check_plan(tmp_path_factory.mktemp("merge"), plan, page)
