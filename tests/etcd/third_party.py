"""Installs other projects' clients and their tests, at pinned versions, once for each state of the pins.

They go into the user's cache, like the Go programs of this repository. The Python clients get an environment of their
own, so that they limit no version that RaftKV uses. Some of them need Python 3.11.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tools.go.programs import BUILT, GoProgram, find_go, run_go

HERE = Path(__file__).parent
GO = HERE / "go"
ETCDCTL = GoProgram("etcdctl", GO, "go.etcd.io/etcd/etcdctl/v3")

SOURCES = {"aetcd": "1.0.0", "etcd3": "0.12.0"}
"""Projects whose tests are only in the source distribution."""
GO_TESTS = "go.etcd.io/etcd/tests/v3@v3.7.5"
GO_TESTS_SUM = "h1:XBwjkIRW1glxYMYLtk5pN8qiB4EhXLpuvLe02tmahPY="


def python_clients() -> Path:
    """Return the environment with the packages of clients.txt. The tests of `SOURCES` are unpacked in it."""
    pins = HERE / "clients.txt"
    digest = hashlib.sha256(pins.read_bytes() + sys.version.encode()).hexdigest()[:16]
    folder = BUILT / "etcd-clients" / digest
    if not (folder / "complete").exists():
        shutil.rmtree(folder, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
        pip = [sys.executable, "-m", "pip", "--python", str(folder / "bin" / "python"), "--quiet"]
        subprocess.run([*pip, "install", "--no-deps", "--no-compile", "--requirement", pins], check=True)
        # These projects pin their own build tools, which our pins would contradict.
        environ = {name: value for name, value in os.environ.items() if name != "PIP_BUILD_CONSTRAINT"}
        for name, version in SOURCES.items():
            wanted = ["--no-deps", "--no-binary", name, f"{name}=={version}"]
            subprocess.run([*pip, "download", "--dest", folder, *wanted], env=environ, check=True)
            subprocess.run(
                ["tar", "-xzf", f"{name}-{version}.tar.gz", f"{name}-{version}/tests"], cwd=folder, check=True
            )
        (folder / "complete").touch()
    return folder


def concurrency_tests(folder: Path) -> Path:
    """Build the tests of Go's package `concurrency` from etcd's own files, and return the program."""
    go = find_go(GO)
    module = json.loads(run_go(go, ["mod", "download", "-json", GO_TESTS], folder))
    assert module["Sum"] == GO_TESTS_SUM
    files = Path(module["Dir"], "integration", "clientv3", "concurrency").glob("*_test.go")
    overlay, program = folder / "overlay.json", folder / "concurrency.test"
    overlay.write_text(json.dumps({"Replace": {str(GO / "concurrency" / file.name): str(file) for file in files}}))
    run_go(go, ["test", "-c", "-vet=off", "-overlay", str(overlay), "-o", str(program), "./concurrency"], GO)
    return program
