"""The consensus engines, as parameters of tests."""

from __future__ import annotations

import pytest

IN_THE_NODE = [pytest.param("pysyncobj", marks=pytest.mark.pysyncobj)]
APART = [pytest.param("sidecar", marks=pytest.mark.sidecar)]
"""Engines that run in their own process."""
ALL = [*IN_THE_NODE, *APART]
