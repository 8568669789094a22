"""Fixtures: `server` with default settings, `serve(**settings)` for others, and `etcd`, a client of gRPC."""

from __future__ import annotations

from contextlib import ExitStack

import pytest


@pytest.fixture
def serve():
    from plugins.transport_etcd.tests.hosting import serving

    with ExitStack() as stack:
        yield lambda **settings: stack.enter_context(serving(**settings))


@pytest.fixture
def server(serve):
    return serve()


@pytest.fixture
def etcd(server):
    return server.grpc()
