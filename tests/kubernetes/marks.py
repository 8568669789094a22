"""The marks that all tests here share."""

import pytest

MARKS = [pytest.mark.install, pytest.mark.timeout(3_600)]
ENGINES = [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("pysyncobj", "sidecar")]
"""Each engine's tests run in one process, beside the other's: much of their time is waiting."""
