"""The consensus engines, as parameters of tests."""

from __future__ import annotations

IN_THE_NODE = ["pysyncobj"]
APART = ["sidecar"]
"""Engines that run in their own process."""
ALL = [*IN_THE_NODE, *APART]
