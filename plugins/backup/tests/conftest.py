import asyncio
import os

import pytest

from plugins.backup.tests.rig import Rig


@pytest.fixture(autouse=True)
def no_cloud_variables(monkeypatch):
    """Each test names its own endpoint and credentials."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "GOOGLE_", "AZURE_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)


@pytest.fixture
def play(tmp_path):
    """`play(scenario)` awaits `scenario(rig)`, and returns the rig once every thread has ended."""

    async def main(scenario):
        await scenario(rig := Rig(tmp_path))
        return rig

    return lambda scenario: asyncio.run(main(scenario))
