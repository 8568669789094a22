"""An admin's machine, and hosts with a real systemd and sshd, in namespaces without a route out (`hosts.sh`)."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import psutil
import pytest

from raftkv_testing.deployment import DEADLINE_S, wait_for
from tools.docs.examples import Reader

HERE = Path(__file__).parent
HOSTS_ROOT = Path(os.environ.get("HOSTS_ROOT") or Path.home() / ".cache/raftkv-hosts")
MARKS = [
    *(pytest.mark.install, pytest.mark.timeout(5400)),
    pytest.mark.needs("root", "overlays", "hosts", "hosts_python", "etcdctl"),
]
THREE = "kv1.example.org,kv2.example.org,kv3.example.org"
TARGET = "/mnt/shared/backups"
"""A folder for backups, on a mount that the admin and all hosts share."""
PATIENT = """
[limits]
request_timeout_s = 30.0
[transport.http]
workers = 1
[consensus.sidecar]
disk_timeout_ms = 60000
heartbeat_timeout_ms = 2000
election_timeout_ms = 2000
leader_lease_timeout_ms = 2000
"""
"""Options for nodes that share one slow computer."""
_UNHURRIED = f"""raftkv() {{
    [ "$1" = doctor ] || {{ command raftkv "$@"; return; }}
    local said end=$((SECONDS + {DEADLINE_S - 30:.0f}))
    until said=$(command raftkv "$@" 2>&1); do
        ((SECONDS < end)) || {{ echo "$said"; return 1; }}
        sleep 1
    done
    echo "$said"
}}
unset BASH_ENV
"""
"""The admin gives nodes time to start before believing the doctor."""


class Lab:
    """Commands run in `home`, with the variables of `mycluster/admin.env` once that exists."""

    def __init__(self, shell: subprocess.Popen[str], home: Path) -> None:
        self._shell, self.home = shell, home
        self._inside('mount -t tmpfs none /mnt; mkdir /mnt/shared; mount --bind "$LAB/shared" /mnt/shared')
        self.pid = psutil.Process(shell.pid).children(recursive=True)[-1].pid
        self.enter = ("nsenter", f"--target={self.pid}", "--mount", "--net", "--pid", "env", "-C", str(home))
        (home / "bashrc").write_text(_UNHURRIED)
        self.environ = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "BASH_ENV": str(home / "bashrc"),
            "HOME": str(home),
            "KUBECONFIG": "/mnt/shared/kubeconfig",
            **{f"ETCDCTL_{name}_TIMEOUT": "60s" for name in ("DIAL", "COMMAND")},
        }

    def hosts(self, words: str) -> None:
        """Boot hosts with `up 1 2`, or destroy one with `wipe 3`."""
        self._inside(f"{shlex.quote(str(HERE / 'hosts.sh'))} {words}")

    def kubernetes(self, programs: Path) -> None:
        self._inside(shlex.join(["env", f"KUBE_BIN={programs}", str(HERE / "kube.sh"), "up"]))

    def start(self, script: str, stderr: int = subprocess.STDOUT) -> subprocess.Popen[str]:
        command = [*self.enter, "bash", "-ec", f"[ ! -e mycluster/admin.env ] || . mycluster/admin.env; {script}"]
        pipe = subprocess.PIPE
        return subprocess.Popen(command, env=self.environ, stdin=pipe, stdout=pipe, stderr=stderr, text=True)

    def run(self, script: str, stdin: str = "") -> str:
        """Run commands as the admin. They must succeed; returns all their output."""
        process = self.start(script)
        output, _ = process.communicate(stdin)
        assert process.returncode == 0, f"{script}\n{output}"
        return output

    def read(self, script: str) -> str:
        """Like `run`, but returns only standard output: kubectl may log a line even when it succeeds."""
        process = self.start(script, subprocess.PIPE)
        output, errors = process.communicate("")
        assert process.returncode == 0, f"{script}\n{output}{errors}"
        return output

    def on(self, host: int, script: str, stdin: str = "") -> str:
        return self.run(shlex.join(["ssh", f"root@kv{host}.example.org", f"set -e; {script}"]), stdin)

    def copy(self, host: int, files: str) -> None:
        self.run(f"scp -qr {files} root@kv{host}.example.org:")

    def deploy(self, options: str = "") -> str:
        return self.run(f"raftkv deploy mycluster --yes {options}")

    def refusal(self, options: str = "") -> str:
        return self.run(f"! raftkv deploy mycluster --yes {options}")

    @contextmanager
    def edited(self, name: str, old: str, new: str) -> Iterator[None]:
        """Change a file of the cluster's folder for a while. Without `old`, append."""
        before = (path := self.home / "mycluster" / name).read_text()
        assert old in before
        path.write_text(before.replace(old, new) if old else before + new)
        try:
            yield
        finally:
            path.write_text(before)

    def wait_saved(self) -> str:
        """Wait until the target has every change so far, and return its epoch."""
        status = json.loads(self.run("raftkv status --json"))

        def is_saved() -> bool:
            listed = json.loads(self.run("raftkv backups list --json 2>/dev/null || echo []"))
            return any(
                each["id"] == status["history_id"] and each["revision"] >= status["revision"] for each in listed
            )

        wait_for(is_saved, "the upload")
        return str(status["history_id"])

    @contextmanager
    def reader(self, environ: Mapping[str, str]) -> Iterator[Reader]:
        """This reader waits longer than others, as one command may install three hosts."""
        with (
            Reader(self.home, enter=self.enter, environ={**self.environ, **environ}) as reader,
            mock.patch("tools.docs.terminals.DEADLINE_S", 6 * DEADLINE_S),
        ):
            yield reader

    def _inside(self, script: str) -> None:
        """Run commands in the shell that holds the namespaces and cgroups."""
        assert self._shell.stdout is not None
        print(f"(set -e; {script}) </dev/null >&2; echo $?", file=self._shell.stdin, flush=True)
        assert self._shell.stdout.readline() == "0\n", script


@contextmanager
def open_lab(home: Path) -> Iterator[Lab]:
    """Every process in it ends with the block."""
    environ, pipe = {"PATH": os.environ["PATH"], "HOSTS_ROOT": str(HOSTS_ROOT)}, subprocess.PIPE
    with subprocess.Popen(
        [HERE / "hosts.sh", "run", "bash"], env=environ, stdin=pipe, stdout=pipe, text=True
    ) as shell:
        yield Lab(shell, home)
