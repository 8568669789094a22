"""The script of docs/use/coordination.md that runs a job under a lock with nothing but curl."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from raftkv_testing.deployment import DEADLINE_S, wait_for
from raftkv_testing.ports import free_ports
from tools.docs.examples import blocks

PAGE = Path(__file__).parents[3] / "docs/use/coordination.md"
WORK = "echo $$ >$0.new; mv $0.new $0; while [ ! -e $0.end ]; do sleep 0.01; done; echo done"


@pytest.fixture
def script(tmp_path: Path) -> Path:
    """The recipe's script, changed to renew every second so that tests are fast."""
    text = next(block.body for block in blocks(PAGE) if block.argument == "nightly.sh")
    assert "sent + 20" in text
    script = tmp_path / "nightly.sh"
    script.write_text(text.replace("sent + 20", "sent"))
    return script


def start(script: Path, port: int, *command: str | Path) -> subprocess.Popen[bytes]:
    """Run the script in a pipe, as in `sh nightly.sh … 2>&1 | logger`."""
    environ = {**os.environ, "RAFTKV_URL": f"http://127.0.0.1:{port}"}
    words = ["sh", script, *command]
    return subprocess.Popen(words, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def test_job_runs_on_only_one_machine(served: Any, script: Path, tmp_path: Path) -> None:
    """The others report that and succeed. The pipe ends with the job, and its exit code is passed on."""
    begun = tmp_path / "begun"
    first = start(script, served.port, "sh", "-c", f"{WORK}; exit 3", begun)
    wait_for(begun.exists, "the job to begin")
    second = start(script, served.port, "echo", "never")
    assert (second.communicate(timeout=DEADLINE_S)[0], second.returncode) == (b"somebody else does it\n", 0)
    Path(f"{begun}.end").touch()
    assert (first.communicate(timeout=DEADLINE_S)[0], first.returncode) == (b"done\n", 3)
    assert not served.get("/v1/locks/nightly").json()["holders"]


def test_script_fails_without_running_the_job_if_the_store_is_down(script: Path) -> None:
    """The job does not run, and the script fails, so that the operator notices."""
    job = start(script, free_ports(1)[0], "echo", "never")
    said, _ = job.communicate(timeout=DEADLINE_S)
    assert job.returncode == 1
    assert b"curl" in said
    assert b"never" not in said


@pytest.mark.long
def test_lost_lock_terminates_the_job(served: Any, script: Path, tmp_path: Path) -> None:
    """All processes of the job end, and the script fails, whatever the job's exit code."""
    begun = tmp_path / "begun"
    job = start(script, served.port, "sh", "-c", f"trap 'exit 0' TERM; sh -c '{WORK}' $0 & wait", begun)
    wait_for(begun.exists, "the job to begin")
    assert served.request("DELETE", "/v1/kv?prefix=locks/nightly/").status == 200
    said, _ = job.communicate(timeout=DEADLINE_S)
    assert (said, job.returncode) == (b"the lock is lost, the job is ended\n", 1)
    with pytest.raises(ProcessLookupError):
        os.kill(int(begun.read_text()), 0)
