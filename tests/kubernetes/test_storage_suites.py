"""Kubernetes' own tests of its storage layer, unmodified but for the server that they start (go/server.go)."""

from __future__ import annotations

import json
import os
import re
import shutil
import socketserver
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.etcd.servers import Node
from tests.etcd.third_party import GO
from tests.kubernetes.marks import ENGINES, MARKS
from tools.go.programs import BUILT, find_go, run_go

pytestmark = [*MARKS, pytest.mark.needs("go")]

MODULE = "k8s.io/apiserver@v0.37.2"
MODULE_SUM = "h1:9Jq73PeHAA0RThpW7ou6lBcO2+SxLcPrAgleONSMUNQ="
SERVER = Path(__file__).parent / "go" / "server.go"
PASSED_MIN = {"etcd3": 70, "cacher": 38}
"""The least number of passed tests in each package, so that a run that skips them fails."""


def build_tests(package: str, program: Path) -> Path:
    """Build a package's tests, and return its folder. Go allows no overlay in its module cache, so they are built
    from a copy, which stays where it is for the sake of Go's build cache."""
    go, copy = find_go(GO), BUILT / MODULE.replace("/", "-")
    if not copy.exists():
        module = json.loads(run_go(go, ["mod", "download", "-json", MODULE], program.parent))
        assert module["Sum"] == MODULE_SUM
        BUILT.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=BUILT) as folder:
            unfinished = Path(shutil.copytree(module["Dir"], Path(folder, "copy")))
            subprocess.run(["chmod", "-R", "u+w", unfinished], check=True)
            unfinished.rename(copy)
    server, overlay = copy / "pkg/storage/etcd3/testserver", program.with_name("overlay.json")
    replaced = {str(file): "" for file in server.glob("*.go")} | {str(server / SERVER.name): str(SERVER)}
    overlay.write_text(json.dumps({"Replace": replaced}))
    options = ["-c", "-vet=off", "-ldflags=-s -w", f"-overlay={overlay}", f"-o={program}"]
    defaults = {"GOFLAGS": "-mod=readonly", "CGO_ENABLED": ""}  # shares the build cache with a plain `go test`
    run_go(go, ["test", *options, f"./pkg/storage/{package}"], copy, environ=defaults)
    return copy / "pkg/storage" / package


@contextmanager
def stores(folder: Path, engine: str) -> Iterator[str]:
    """Yield the address at which each connection gets a new store."""

    class Store(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            progress_ms = int(self.rfile.readline())
            extra = f"progress_s = {progress_ms / 1_000}\n" if progress_ms else ""
            node = Node(Path(tempfile.mkdtemp(dir=folder)), consensus=engine, extra=extra)
            try:
                node.start()
                self.wfile.write(f"{node.url}\n".encode())
                self.rfile.read()
            finally:
                node.clean_up()
                shutil.rmtree(node.data, ignore_errors=True)  # it is missing if the node did not start

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Store) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("package", PASSED_MIN)
def test_the_suite_passes(tmp_path: Path, package: str, engine: str) -> None:
    program, log = tmp_path / "suite.test", tmp_path / "suite.log"
    folder = build_tests(package, program)
    with stores(tmp_path, engine) as address, log.open("wb") as output:
        command = [program, "-test.v", "-test.parallel=1", "-test.timeout=50m"]
        environ = {**os.environ, "STORES": address}
        done = subprocess.run(command, cwd=folder, env=environ, stdout=output, stderr=output, check=False)
    said = log.read_text(errors="replace")
    assert re.findall(r"--- FAIL: (\S+)", said) == [], f"see {log}"
    assert done.returncode == 0, said[-3_000:]
    assert len(re.findall(r"^--- PASS", said, re.MULTILINE)) >= PASSED_MIN[package]
