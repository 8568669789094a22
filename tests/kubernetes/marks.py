"""The marks that all tests here share."""

import pytest

MARKS = [pytest.mark.install, pytest.mark.etcd, pytest.mark.http, pytest.mark.lmdb, pytest.mark.timeout(3_600)]
ENGINES = [
    pytest.param(name, marks=[getattr(pytest.mark, name), pytest.mark.xdist_group(name)])
    for name in ("pysyncobj", "sidecar")
]
"""Each engine's tests run in one process, beside the other's: much of their time is waiting."""
