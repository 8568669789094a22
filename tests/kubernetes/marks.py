"""The marks that all tests here share."""

import pytest

MARKS = [pytest.mark.install, pytest.mark.etcd, pytest.mark.http, pytest.mark.lmdb, pytest.mark.timeout(3_600)]
ENGINES = [pytest.param(name, marks=getattr(pytest.mark, name)) for name in ("pysyncobj", "sidecar")]
