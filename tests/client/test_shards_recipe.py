"""The manual's recipe for spreading shards over workers, with processes that join and die."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv_testing.deployment import wait_for

pytestmark = pytest.mark.long

PAGE = Path(__file__).parents[2] / "docs/use/recipes.md"
WORKER = """
import sys
from raftkv_client.transactions import put

def work(shard, lock):
    db.txn([lock.fence], [put(f"worked/{shard}", f"{lock.token} {sys.argv[1]}")])

db = Client()
work_on_shards(db, work, threading.Event(), ttl=3)
"""


def test_shards_move_when_workers_join_and_die_and_never_have_two_owners(raftkv):
    """Once a shard's next owner has written, its previous owner never writes again."""
    recipe = re.search(r"(?s)<!-- file: shards.py -->\n```python\n(.*?)```", PAGE.read_text())[1]
    db = raftkv.client
    first_revision = db.put("start", "")

    def owners():
        entries = list(db.range("worked/"))
        return {entry.text.split()[1] for entry in entries} if len(entries) == 16 else set()

    with ExitStack() as stack:

        def start(name):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", recipe + WORKER, name]))
            stack.callback(process.kill)
            return process

        first = start("first")
        wait_for(lambda: owners() == {"first"} or first.poll(), "the first worker", interval_s=0.1)
        assert first.poll() is None
        start("second")
        wait_for(lambda: owners() == {"first", "second"}, "the sharing of the shards", interval_s=0.1)
        first.kill()
        wait_for(lambda: owners() == {"second"}, "the takeover", interval_s=0.1)

    tokens_by_shard = {}
    with db.watch("worked/", after=first_revision, catch_up=False) as changes:
        while change := changes.wait(0):
            tokens_by_shard.setdefault(change.key, []).append(int(change.text.split()[0]))
    assert len(tokens_by_shard) == 16
    assert all(tokens == sorted(tokens) for tokens in tokens_by_shard.values())
