"""Reuses the fixtures of the node's tests."""

from tests.server.node.conftest import (  # noqa: F401 - fixtures
    config_of,
    logger,
    machine,
    patient_workers,
    run,
    start_node,
    storage,
    tape,
    timekeeper_off,
    virtual,
)
