"""How `raftkv up` shows the nodes: lines or a table, and the figures in it."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import Any

import pytest
from rich.console import Console

from raftkv_ops.up.view import Plain, Row, Table
from raftkv_ops.up.write_rate_and_digests import Samples, compare, next_round
from tests.support.screen import Screen


def test_plain_output_prints_one_line_per_state_change(capsys: pytest.CaptureFixture[str]) -> None:
    """Each change prints a line, with URLs when ready. A new revision is not a change, and hints come once."""
    view = Plain()
    urls = [("http", "http://127.0.0.1:8080")]
    view.show([Row("node1", "starting", pid=5, urls=urls)], [])
    for revision in (1, 2):
        view.show([Row("node1", "ready", pid=5, urls=urls, revision=revision)], ["Try it:"])
    view.show([Row("node1", "waiting", detail="no leader is known", pid=5, urls=urls)], ["Try it:"])
    for applied in (120, 440):
        view.show([Row("node1", "catching up", detail=f"{applied} of 900", pid=6, urls=urls)], ["Try it:"])
    view.show([Row("node1", "down", urls=urls)], ["Try it:"])
    assert capsys.readouterr().out.splitlines() == [
        "node1: starting  pid 5",
        "node1: ready  http http://127.0.0.1:8080  pid 5",
        "Try it:",
        "node1: waiting: no leader is known  pid 5",
        "node1: catching up: 120 of 900  pid 6",
        "node1: down",
    ]


def test_plain_output_reports_elections_and_digest_mismatches(capsys: pytest.CaptureFixture[str]) -> None:
    """With several nodes, an election or a differing digest prints a line; new figures alone do not."""
    view = Plain()
    for digest, term, role in (
        ("", 1, "leader"),
        ("same", 2, "leader"),
        ("same", 3, "follower"),
        ("DIFFERS", 3, "follower"),
    ):
        first = Row("node1", "ready", role=role, term=term, digest=digest, lag=term)
        view.show([first, Row("node2", "down")], [])
    assert capsys.readouterr().out.splitlines() == [
        "node1: ready  leader of term 1",
        "node2: down",
        "node1: ready  follower of term 3",
        "node1: ready  follower of term 3  its digest DIFFERS",
    ]


def terminal(width: int) -> tuple[Table, Console, io.StringIO]:
    output = io.StringIO()
    console = Console(file=output, width=width, height=24, force_terminal=True, color_system=None, highlight=False)
    return Table(console), console, output


def table(width: int, *rows: Row) -> list[str]:
    """Return the lines that a terminal of that width shows."""
    view, _console, output = terminal(width)
    view.show(rows, ["Try it:", f"  curl {rows[0].urls[0][1]}/v1/kv/hello"])
    view.close()
    screen = Screen(width)
    screen.feed(output.getvalue().replace("\n", "\r\n"))
    return screen.shown


URLS = [("http", "http://127.0.0.1:18180"), ("management", "http://127.0.0.1:16100")]


@pytest.mark.parametrize("width", [40, 60, 72, 80, 200])
@pytest.mark.parametrize("detail", ["", "no leader is known and there are 2 members"])
def test_single_node_url_is_not_truncated_on_narrow_terminals(width: int, detail: str) -> None:
    """The URL stays complete for copying; less important columns give way."""
    lines = table(
        width, Row("node1", "ready", detail=detail, role="leader", urls=URLS, pid=4_194_304, revision=123_456)
    )
    assert any("http://127.0.0.1:18180" in line.split() for line in lines)
    assert "  curl http://127.0.0.1:18180/v1/kv/hello" in lines or width < 42
    assert max(map(len, lines)) <= width


def test_single_node_table_fits_80_columns() -> None:
    """The second URL shrinks to its port, and the pid is still shown."""
    row = Row("node1", "ready", role="leader", urls=URLS, pid=21_228, revision=12, writes_s=3.6)
    assert [line.split() for line in table(80, row)][:2] == [
        ["node", "state", "role", "http", "management", "pid", "revision"],
        ["node1", "ready", "leader", "http://127.0.0.1:18180", ":16100", "21228", "12"],
    ]
    assert any("http://127.0.0.1:16100" in line for line in table(110, row))


def cluster_rows(**own: Any) -> list[Row]:
    """Return three nodes in step; `own` overrides fields of the second."""
    rows = []
    for number in range(3):
        urls = [("http", f"http://127.0.0.1:{8080 + number}"), ("management", f"http://127.0.0.1:{6000 + number}")]
        role = "leader" if number == 0 else "follower"
        more = own if number == 1 else {}
        figures = {
            "term": 3,
            "applied": 1_234_567,
            "revision": 1_234_560,
            "writes_s": 5_120.4,
            "lag": 0,
            "pid": 30_001,
        }
        values = {
            "name": f"node{number + 1}",
            "state": "ready",
            "role": role,
            "urls": urls,
            "digest": "same",
            **figures,
        }
        rows.append(Row(**{**values, **more}))
    return rows


@pytest.mark.parametrize(
    ("width", "titles"),
    [
        (60, "node state role http writes/s lag digest"),
        (80, "node state role http term applied writes/s lag digest"),
        (100, "node state role http pid term applied revision writes/s lag digest"),
        (160, "node state role http management pid term applied revision writes/s lag digest"),
    ],
)
def test_cluster_table_fits_the_terminal_width(width: int, titles: str) -> None:
    """Leader, lag and digest agreement are shown at every width, and the hint has a complete URL."""
    lines = table(width, *cluster_rows())
    assert lines[0].split() == titles.split()
    assert "  curl http://127.0.0.1:8080/v1/kv/hello" in lines
    assert max(map(len, lines)) <= width
    cells = dict(zip(titles.split(), lines[2].split(), strict=True))
    expected = {"node": "node2", "role": "follower", "http": ":8081" if width < 160 else "http://127.0.0.1:8081"}
    expected |= {"term": "3", "applied": "1234567", "writes/s": "5120", "lag": "0", "digest": "same"}
    assert {title: cell for title, cell in cells.items() if title in expected} == {
        title: cell for title, cell in expected.items() if title in cells
    }


def test_columns_are_stable_when_a_node_dies() -> None:
    """A dead node's missing values are dashes, in the same columns."""
    gone = {"state": "restarting", "role": "", "term": None, "applied": None, "revision": None}
    gone |= {"writes_s": None, "lag": None, "digest": "", "pid": None}
    lines = table(80, *cluster_rows(**gone))
    assert lines[0].split() == ["node", "state", "role", "http", "term", "applied", "writes/s", "lag", "digest"]
    assert lines[2].split() == ["node2", "restarting", "-", ":8081", "-", "-", "-", "-", "-"]


@pytest.mark.parametrize("widths", [(120, 70), (70, 120), (120, 60, 90, 60)])
def test_table_is_redrawn_after_a_terminal_resize(widths: tuple[int, ...]) -> None:
    """The next table fits the new width, nothing of the old one is left, and earlier messages stay."""
    view, console, output = terminal(widths[0])
    screen = Screen(widths[0])
    view.say("raftkv: 3 nodes")
    for width in widths:
        console.width = screen.width = width
        for _twice in range(2):
            view.show(cluster_rows(), ["Try it:"])
    view.close()
    screen.feed(output.getvalue().replace("\n", "\r\n"))
    assert [line.split()[0] for line in screen.shown] == [
        "raftkv:",
        "node",
        "node1",
        "node2",
        "node3",
        "Try",
        "Ctrl-C",
    ]
    assert max(map(len, screen.shown)) <= widths[-1]
    assert screen.shown[1:5] == table(widths[-1], *cluster_rows())[:4]


# figures that the table computes


def said(index: int, digest: str = "d", *, history: str = "h", revision: int = 0) -> dict[str, Any]:
    return {"history_id": history, "applied_index": index, "digest": digest, "revision": revision}


def test_write_rate_is_computed_from_revisions() -> None:
    """The rate is measured between two polls. It ignores replayed entries and the jump to a restored history."""
    samples = Samples()
    samples.take(said(1, revision=100), 10.0)
    assert samples.writes_s is None
    samples.take(said(2, revision=102), 10.1)  # polled again during its start: too soon for a rate
    assert samples.writes_s is None
    samples.take(said(3, revision=150), 12.0)
    assert samples.writes_s == 25.0
    samples.take(said(3, revision=150), 13.0)
    assert samples.writes_s == 0.0
    samples.forget_rate()
    samples.take(said(9, revision=900), 20.0)
    assert samples.writes_s is None
    samples.take(said(9, revision=1 << 33, history="restored"), 21.0)
    assert samples.writes_s is None


def compared(*places: Mapping[int, str]) -> list[str]:
    """Return the digest column for nodes that were seen at these indexes."""
    digests = {}
    for number, seen in enumerate(places, 1):
        samples = Samples()
        for index, digest in seen.items():
            samples.take(said(index, digest), float(index))
        digests[f"node{number}"] = samples.digests
    return [row.digest for row in compare([Row(name, "ready") for name in digests], digests)]


def test_node_digests_are_compared_at_the_newest_common_index() -> None:
    """Nodes are compared at the newest shared index. One against two differs; of two that disagree, both do."""
    assert compared({5: "a"}, {5: "a"}, {5: "a"}) == ["same"] * 3
    assert compared({5: "a"}, {5: "a"}, {5: "b"}) == ["same", "same", "DIFFERS"]
    assert compared({5: "a"}, {5: "b"}) == ["DIFFERS", "DIFFERS"]
    assert compared({5: "a"}, {6: "b"}, {7: "c"}) == ["", "", ""]
    assert compared({5: "a", 6: "b"}, {5: "a", 7: "c"}, {7: "c"}) == ["same"] * 3
    assert compared({5: "a", 6: "x"}, {5: "a", 6: "y"}, {6: "y"}) == ["DIFFERS", "same", "same"]


def test_status_polls_are_aligned_to_the_next_whole_second() -> None:
    """Nodes are polled together, whenever each started; otherwise their answers could not be compared."""
    assert {next_round(now) for now in (7.0, 7.2, 7.999)} == {8.0}
