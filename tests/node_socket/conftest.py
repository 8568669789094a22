"""Reuses the virtual time of the node's tests."""

from tests.node.conftest import virtual  # noqa: F401 - fixtures
