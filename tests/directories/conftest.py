"""Reuses the fixtures `config` and `until` of the process tests."""

from tests.processes.conftest import config, until  # noqa: F401 - fixtures
