"""The consensus engines, as parameters of tests."""

from __future__ import annotations

IN_THE_NODE = ["pysyncobj"]
APART = ["sidecar"]
"""Engines that run in their own process."""
ALL = [*IN_THE_NODE, *APART]
EACH_LOG = ["solo", "sidecar"]
"""An engine for each implementation of the Raft log, for tests of one node. `pysyncobj` has the log of `solo`."""
