"""The service in docs/use/recipes.md, under uvicorn, from a start without a store to its shutdown."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest

from raftkv_testing.local_cluster import LocalCluster
from raftkv_testing.waiting import DEADLINE_S, wait_for
from tools.docs.check import ROOT

pytestmark = pytest.mark.long


@contextmanager
def run_shop(directory):
    """Yield a function that sends a request to the service."""
    page = (ROOT / "docs/use/recipes.md").read_text("utf-8")
    (directory / "shop.py").write_text(re.search(r"file: shop.py -->\n```python\n(.*?)```", page, re.DOTALL)[1])

    def request(method, path):
        with closing(HTTPConnection(*listener.getsockname(), timeout=DEADLINE_S)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, json.load(response)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "uvicorn", "shop:app", "--fd", str(listener.fileno())]
        with subprocess.Popen(command, cwd=directory, pass_fds=[listener.fileno()]) as process:
            try:
                yield request
            finally:
                process.terminate()


def test_service_starts_without_the_store_and_stops_cleanly(tmp_path, monkeypatch, capfd):
    """It serves defaults, catches up, pays an order once for more waiters than threads, and leaves no claim."""
    with LocalCluster(nodes=1) as store:
        db = store.client
        monkeypatch.setenv("RAFTKV_URL", store.url)
        store.nodes[0].stop()
        with run_shop(tmp_path) as request:
            assert request("GET", "/checkout") == (200, "old")
            assert request("GET", "/health") == (200, {"flags_fresh": False, "bad_flags": []})
            assert request("POST", "/orders/7/pay") == (503, {"detail": "Unavailable"})

            store.nodes[0].start()
            db.put("flags/new-checkout", json=True)
            wait_for(lambda: request("GET", "/checkout") == (200, "new"), "the flag")
            assert wait_for(lambda: db.get("report"), "the job").json()["by"] == db.leader("shop-report")
            with ThreadPoolExecutor(50) as threads:
                responses = list(threads.map(lambda _number: request("POST", "/orders/7/pay"), range(50)))
            assert responses.count((200, "paid")) == 1
            assert {status for status, _body in responses} <= {200, 409}
        assert db.leader("shop-report") is None
    assert "Traceback" not in capfd.readouterr().err
