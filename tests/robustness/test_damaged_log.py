"""A leader that meets damage in its log while it runs gives way to the healthy members."""

from contextlib import closing

import pytest

from tests.support.cluster import PATIENCE_S, PATIENT, Nodes

pytestmark = pytest.mark.long

MARK = b"the value of the damaged entry"
MESSAGE_ENTRIES_MAX = 64
"""The default of the sidecar's `max_append_entries`."""


@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_leader_with_a_corrupt_log_entry_exits(tmp_path, engine):
    """It ends for good and names the remedy; the member that needs the entry gets it from the third."""
    with closing(Nodes(tmp_path, engine)) as nodes:
        members = nodes.start_cluster("a", "b", "c", options=PATIENT)
        leader = nodes.all[members[0].leader()]
        away = next(node for node in members if node is not leader)
        away.stop()
        for _ in range(MESSAGE_ENTRIES_MAX):  # the sidecar keeps one message ready for a member that is away
            leader.put("earlier", b"")
        leader.put("marked", MARK)
        for _ in range(40):  # so that the entry is no longer in memory
            leader.put("large", bytes(1_000_000))
        [path] = [path for path in leader.data.glob("**/log/0*") if MARK in path.read_bytes()]
        with path.open("r+b") as file:
            file.seek(file.read().index(MARK))
            file.write(b"T")
        away.start(wait=False)
        assert leader.ended() == 3
        assert path.name in leader.output()
        assert "raftkv members replace" in leader.output()
        away.wait_ready(PATIENCE_S)
        assert away.get("marked") == MARK
        away.put("later", b"written")
