"""The messages match their description."""

import pytest

from tools.protocol import ETCD


@pytest.mark.install
def test_generated_protobuf_messages_are_current():
    """After changing proto/etcd.proto, run `python -m tools.protocol`."""
    assert ETCD.made() == ETCD.committed()
