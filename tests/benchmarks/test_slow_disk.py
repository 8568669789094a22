"""The simulated disk of the latency benchmark."""

import os
import random
import time

import pytest

from benchmarks.rig.slow_disk import slow_disk


@pytest.mark.long
@pytest.mark.needs("root", "loop_devices", "fuse")
def test_simulated_slow_disk_delays_fsync_and_stores_data_intact(tmp_path):
    """The delay is a lower bound, so a slow machine cannot fail this test."""
    data = random.Random(1).randbytes(3 << 20)
    with slow_disk(tmp_path, write_ms=20) as mount, (mount / "file").open("w+b", buffering=0) as file:
        began = time.monotonic()
        file.write(b"x")
        os.fsync(file.fileno())
        assert time.monotonic() - began >= 0.02
        file.write(data)
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert (mount / "file").read_bytes() == b"x" + data
    assert not mount.is_mount()
