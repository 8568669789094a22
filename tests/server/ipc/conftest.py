"""Reuses the virtual time of the node's tests."""

from tests.server.node.conftest import virtual  # noqa: F401 - fixtures
