"""`benchmarks.compare` gives no rate for wrong answers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from benchmarks.rig.work import HttpList, Server

TWO_ROWS = HttpList("two rows", "/", b"list0", rows=2, count=2)
PAGE = b'{"rows": [{}, {}], "count": 2}'


@contextmanager
def answering(*answers: bytes) -> Iterator[Server]:
    """Run a server that gives these answers with status 200, and then repeats the last."""
    left = [*answers]

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(left.pop(0) if len(left) > 1 else left[0])

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield Server("RaftKV", "", f"http://127.0.0.1:{server.server_port}", ())
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    "answers",
    [
        [b'{"rows": [{}], "count": 2}'],
        [b'{"rows": [{}, {}], "count": 3}'],
        [b'{}\n{}\n{"error": {}}\n'],
        [PAGE, PAGE, b'{"rows": [], "count": 0}'],
    ],
)
def test_wrong_list_result_aborts_the_measurement(answers: list[bytes]) -> None:
    """A missing row, a wrong count, an export that broke off and a later wrong answer are all noticed."""
    with answering(*answers) as server, pytest.raises(SystemExit, match="two rows"):
        TWO_ROWS.measure(server, 60.0)
