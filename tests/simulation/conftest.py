"""The simulation needs the plugin `pysyncobj`; without it, no tests are collected here."""

from __future__ import annotations

from importlib.util import find_spec

collect_ignore_glob = [] if find_spec("raftkv_consensus_pysyncobj") else ["test_*.py"]
