"""The status says how far back the history reaches, and a finding who used it up."""

import re

import pytest

from raftkv_core import commands as c
from raftkv_core.commands.principal import encode_principal, principal_head
from raftkv_server.node.history_window_report import HistoryWindowReport
from tests.server.fsm.harness import Node, Storages

RED, BLUE = (principal_head(encode_principal(*each)) for each in (("red", 1), ("blue", 2)))


@pytest.fixture
def node(tmp_path):
    with Node(Storages("memory", tmp_path)) as made:
        made.begin({"history_revisions": 36_000, "history_bytes": 7_200_000})
        made.do(c.name_add("red", write=["*"]), c.name_add("blue", write=["*"]))
        yield made


def write(node, *commands):
    """Apply the commands, and date them at second 1,000."""
    before = node.machine.revision
    for at in range(0, len(commands), 41):
        node.do(*commands[at : at + 41])
    node.do(c.time(before, node.machine.revision, 1_000_000))
    node.commit()


def reach(node, after_s, *, leads=True):
    return HistoryWindowReport(
        node.machine, node.storage, leads=lambda: leads, members=lambda: ["a", "b"], now_s=lambda: 1_000 + after_s
    )


def test_warning_about_short_history_names_the_user_who_wrote_the_most_bytes(node):
    """The rates are half of what keeps an hour, split between two nodes. A history that is young, or long
    enough, is no finding."""
    assert reach(node, 0).status() == {"reach_s": None}
    write(node, *[BLUE + c.put(b"b", b"")] * 300)
    assert (reach(node, 600).status(), [*reach(node, 600).findings()]) == ({"reach_s": 600}, [])
    write(node, *[RED + c.put(b"r", bytes(250_000)), *[BLUE + c.put(b"b", b"")] * 40] * 35)
    [finding] = reach(node, 600).findings()
    assert re.fullmatch(
        "the history reaches back only 10 min: red wrote about (95|100) % of its bytes", finding.summary
    )
    assert (finding.severity, finding.command) == (
        "warning",
        "raftkv token limit red --writes 1/s --write-bytes 350/s",
    )
    assert [*reach(node, 3_600).findings(), *reach(node, 600, leads=False).findings()] == []
    node.do(c.name_limit("red", {"writes": 1, "write_bytes": 350}))
    assert [each.severity for each in reach(node, 600).findings()] == ["note"]


def test_short_history_retention_is_a_note_not_a_warning_if_writers_are_anonymous(node):
    """The note then gives the rate for all writers together."""
    node.do(c.settings({"history_revisions": 360}))
    write(node, *[c.put(b"a", b"")] * 400)
    [finding] = reach(node, 5).findings()
    assert finding.summary.endswith("only 5 s: callers without a user wrote about 100 % of its revisions")
    assert (finding.severity, "0.1 writes and 2,000 bytes a second" in finding.remedy) == ("note", True)
