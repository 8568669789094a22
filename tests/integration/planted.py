"""Faults to plant in real nodes, for the tests of the doctor and its remedies."""

from __future__ import annotations

PLANTED = """
import os, time
from pathlib import Path
from raftkv_server.fsm.keys import put_fast_path
from raftkv_server.wal import disk

def has(fault):
    return Path(os.environ["RAFTKV_RESOLVED"]).with_name(fault).exists()

def write(self, offset, data, *, sync, real=disk._RealFile.write):
    while has("stalled"):
        time.sleep(0.05)
    real(self, offset, data, sync=sync)

def row_hash(row, real=put_fast_path._hash):
    return real(row + b"!" * (b"damaged" in row and has("damaged")))

disk._RealFile.write, put_fast_path._hash = write, row_hash
"""
"""A `sitecustomize` for the nodes: a file in `run/` stalls the log's disk, or damages one key."""
