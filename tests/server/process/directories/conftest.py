"""Reuses the fixtures `config` and `until` of the process tests."""

from tests.server.process.conftest import config, until  # noqa: F401 - fixtures
