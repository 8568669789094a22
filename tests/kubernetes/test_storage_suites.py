"""Kubernetes' own tests of its storage layer, unmodified but for the server that they start (go/server.go)."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import socketserver
import subprocess
import tempfile
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.etcd.third_party import GO
from tests.kubernetes.marks import ENGINES, MARKS
from tests.support.cluster import EtcdNode
from tools.go.programs import BUILT, find_go, run_go

pytestmark = [*MARKS, pytest.mark.needs("go")]

MODULE = "k8s.io/apiserver@v0.37.2"
MODULE_SUM = "h1:9Jq73PeHAA0RThpW7ou6lBcO2+SxLcPrAgleONSMUNQ="
SERVER = Path(__file__).parent / "go" / "server.go"
PASSED_MIN = {"etcd3": 70, "cacher": 135}
"""The least number of passed tests in each package, so that a run that skips them fails."""
HURRIED = {
    "TestCompact": "allows 100 ms for each round of writes",
    "TestGet": "reads a key that lives for 2 s",
    "TestWatch/WatchBookmarksWithCorrectResourceVersion": "allows 20 ms for each of 100 writes",
}
"""Tests that a busy machine can fail. Only these are repeated."""
REPEATS_MAX = 10
SPARES = 2
"""Stores that are started ahead, because most tests take less time than a start."""


def build_tests(package: str, program: Path) -> Path:
    """Build a package's tests, and return its folder. Go allows no overlay in its module cache, so they are built
    from a copy, which stays where it is for the sake of Go's build cache."""
    go, copy = find_go(GO), BUILT / MODULE.replace("/", "-")
    if not copy.exists():
        module = json.loads(run_go(go, ["mod", "download", "-json", MODULE], program.parent))
        assert module["Sum"] == MODULE_SUM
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


class Store(EtcdNode):
    """A node that starts at once, and sooner for lack of the HTTP transport."""

    def __init__(self, parent: Path, engine: str, progress_ms: int = 0) -> None:
        options = {"transport.use": ["etcd"], "transport.etcd.progress_s": progress_ms / 1_000 or None}
        folder = Path(tempfile.mkdtemp(dir=parent))
        super().__init__(folder, consensus=engine, options=options)
        self.port = self.etcd_port  # it has /readyz too
        self.start(wait=False)

    def remove(self) -> None:
        self.clean_up()
        shutil.rmtree(self.data, ignore_errors=True)  # it is missing if the node did not start


@contextmanager
def stores(folder: Path, engine: str) -> Iterator[str]:
    """Yield the address at which each connection gets a new store."""
    spares = deque(Store(folder, engine) for _ in range(SPARES))

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            progress_ms = int(self.rfile.readline())
            store = Store(folder, engine, progress_ms)
            if not progress_ms:
                spares.append(store)
                store = spares.popleft()
            try:
                store.wait_ready()
                self.wfile.write(f"{store.url}\n".encode())
                self.rfile.read()
            finally:
                store.remove()

    try:
        with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever).start()
            try:
                yield f"127.0.0.1:{server.server_address[1]}"
            finally:
                server.shutdown()
    finally:
        for store in spares:
            store.remove()


def failures(output: str) -> set[str]:
    """Return the innermost tests that failed. One that is part of a hurried test counts as that."""
    names = re.findall(r"^ *--- FAIL: (\S+)", output, re.MULTILINE)
    innermost = [name for name in names if not any(other.startswith(f"{name}/") for other in names)]
    return {next((each for each in HURRIED if f"{name}/".startswith(f"{each}/")), name) for name in innermost}


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("package", PASSED_MIN)
def test_kubernetes_storage_suite_passes(tmp_path: Path, package: str, engine: str) -> None:
    program, log = tmp_path / "suite.test", tmp_path / "suite.log"
    BUILT.mkdir(parents=True, exist_ok=True)
    with (BUILT / "apiserver.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the other engine's test would copy and compile the same
        folder = build_tests(package, program)
    with stores(tmp_path, engine) as address:

        def run(*options: str) -> set[str]:
            """Return the tests that failed. A second subtest runs while one waits, or TestGet's key would expire."""
            command = [program, "-test.v", "-test.parallel=2", "-test.timeout=50m", *options]
            environ = {**os.environ, "STORES": address}
            with log.open("ab") as output:
                start = output.tell()
                done = subprocess.run(command, cwd=folder, env=environ, stdout=output, stderr=output, check=False)
            said = log.read_bytes()[start:].decode(errors="replace")
            failed = failures(said)
            assert re.search("^FAIL$" if failed else "^PASS$", said, re.MULTILINE), said[-3_000:]  # it ran to its end
            assert done.returncode == bool(failed), said[-3_000:]
            return failed

        failed = run()
        for _ in range(REPEATS_MAX):
            if failed and failed <= HURRIED.keys():
                failed = run("-test.run=" + "|".join(f"^{name.replace('/', '$/^')}$" for name in failed))
    reasons = re.findall(r"^ *(?:--- FAIL|\w+\.go:\d+): .{,300}", log.read_text(errors="replace"), re.MULTILINE)
    assert not failed, "\n".join([f"see {log}", *reasons[-30:]])
    assert len(re.findall(rb"^--- PASS", log.read_bytes(), re.MULTILINE)) >= PASSED_MIN[package]
