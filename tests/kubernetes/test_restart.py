"""A starting apiserver fills its caches with pages of 10,000 objects, whatever their size."""

from __future__ import annotations

import base64
from contextlib import closing
from pathlib import Path

import pytest

from tests.kubernetes.api import Api, poll_slowly
from tests.kubernetes.marks import ENGINES, MARKS
from tests.support.apiserver import Apiserver
from tests.support.cluster import EtcdNode

pytestmark = [*MARKS, pytest.mark.needs("kubernetes")]

SECRETS = "/api/v1/namespaces/default/secrets"
COUNT = 140
"""Of 1,000 KiB each, so that one range has more than 128 MiB."""


@pytest.mark.parametrize("engine", ENGINES)
def test_an_apiserver_restarts_with_many_large_secrets(tmp_path: Path, engine: str) -> None:
    value = base64.b64encode(bytes(1_000 << 10)).decode()
    node = EtcdNode(tmp_path, consensus=engine)
    server = Apiserver(tmp_path / "plane", node.url)
    with node.started():
        with server, closing(Api(server)) as api:
            api.fill(SECRETS, COUNT, data={"v": value})
        with server, closing(Api(server)) as api:
            last = f"{SECRETS}?resourceVersion=0&fieldSelector=metadata.name%3Dc{COUNT - 1:05}"  # from the cache
            poll_slowly(lambda: api.status_of(last) == 200, "a filled cache")
            assert [each["data"]["v"] == value for each in api.get(last)["items"]] == [True]
