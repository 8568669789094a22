"""What `commits_at_risk` and `sync` promise, on a file system whose power is cut.

An ext4 image is mounted in a mount namespace of its own; its shutdown call drops what was not written to the
"disk", as a power loss would. What the directory shows after mounting it again is what was durable.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.needs("root", "loop_devices", "mount")

PROGRAM = """
import pathlib, random, sys
from raftkv_testing.mounts import Image
from raftkv_testing.storage_child.roles import NEW, OLD, Rows, commit_number, numbered_rows
from raftkv_testing.storage import contents, fill
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

folder, mode, metasync = pathlib.Path(sys.argv[1]), sys.argv[2], sys.argv[3] == "True"
settings = LmdbSettings(metasync=metasync, reserve_bytes=0)
image = Image(folder, 64 << 20)
directory = image.path / "storage"

def power_loss():
    image.lose_power()
    storage.close()
    image.unmount()
    image.mount()

storage = LmdbStorage(directory, settings)
number, lost = 0, []
if mode == "activate":
    fill(storage, OLD)
    restore = storage.begin_restore()
    fill(restore, NEW)
    restore.activate()
    power_loss()
    storage = LmdbStorage(directory, settings)
    assert contents(storage) == NEW, contents(storage)
    assert storage.generation == 2
elif mode == "create":
    power_loss()
    storage = LmdbStorage(directory, settings)
    assert contents(storage) == {}
else:
    for round_ in range(6):
        if round_ % 2:
            storage.sync()  # the first sync also commits, which would hide a later one that does nothing
        for _each in range(random.Random(round_).randrange(1, 40)):
            number += 1
            commit_number(storage, number)
        if mode == "sync":
            storage.sync()
        power_loss()
        storage = LmdbStorage(directory, settings)
        rows = contents(storage)
        found = int(rows["meta"][b"number"])
        assert rows == numbered_rows(found), "not a whole commit"
        lost.append(number - found)
        at_risk = 0 if mode == "sync" else storage.commits_at_risk
        assert 0 <= number - found <= at_risk, f"{number - found} commits were lost, {at_risk} may be"
        number = found
storage.close()
print("lost", lost)
"""


@pytest.mark.parametrize("metasync", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "mode", ["commit", "sync", *(pytest.param(each, marks=pytest.mark.long) for each in ("activate", "create"))]
)
def test_power_failure_loses_no_more_commits_than_the_storage_reports_at_risk(
    tmp_path: Path, mode: str, metasync: bool
) -> None:
    """After a commit, at most `commits_at_risk` commits are lost; after sync, activate and create, nothing is."""
    program = [sys.executable, "-c", PROGRAM, str(tmp_path), mode, str(metasync)]
    done = subprocess.run(["unshare", "--mount", *program], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    print(done.stdout)
