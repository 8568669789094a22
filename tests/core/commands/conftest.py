from tests.server.fsm.conftest import begun, node, storages  # noqa: F401 - fixtures
