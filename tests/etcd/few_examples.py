"""A pytest plugin for python-etcd3's tests, which were written for a Hypothesis that allowed fixtures with `given`.

It also draws few examples, as each one starts etcdctl.
"""

from hypothesis import HealthCheck, settings

_FEW = settings(max_examples=3, derandomize=True, database=None, suppress_health_check=list(HealthCheck))
settings.register_profile("few", _FEW)
settings.load_profile("few")
