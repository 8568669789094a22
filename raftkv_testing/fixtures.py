"""The pytest plugin `raftkv`, with fixtures that provide a store. pytest loads it wherever `raftkv` is installed.

    def test_theme(raftkv: LocalCluster) -> None:
        raftkv.client.put("config/theme", "dark")
        assert settings_from(raftkv.url).theme == "dark"

`raftkv` is a single node, `raftkv_cluster` has three. They start with the first test that uses them and run until the
end of the session, or of the xdist worker. Each test gets an empty store with all nodes running.
A project configures them by overriding the fixture `raftkv_options`; each set of options gets stores of its own.
Clients of RAFTKV_URL go there during the test, even those that were made before it (store_isolation.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from raftkv_testing.local_cluster import LocalCluster
    from raftkv_testing.store_isolation import Redirection
    from raftkv_testing.store_pool import StorePool

__all__ = ["raftkv", "raftkv_cluster", "raftkv_options"]

_CREDENTIALS = ("RAFTKV_TOKEN_FILE", "RAFTKV_MANAGEMENT_TOKEN_FILE", "RAFTKV_CA_FILE", "RAFTKV_CERT_FILE")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("raftkv_at_import", "start an empty store for modules that read one at import", type="bool")


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """With `raftkv_at_import`, point RAFTKV_URL at a test store before any `conftest.py` imports the project."""
    if early_config.getini("raftkv_at_import"):
        from raftkv_testing.local_cluster import LocalCluster  # noqa: PLC0415 - only when it is asked for

        stack = ExitStack()
        early_config.add_cleanup(stack.close)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name in _CREDENTIALS:
            patch.delenv(name, raising=False)
        url = stack.enter_context(LocalCluster(1)).url
        patch.setenv("RAFTKV_URL", url)
        patch.setenv("RAFTKV_MANAGEMENT_URL", url)


def pytest_collection_finish(session: pytest.Session) -> None:
    if any(map(_uses_store, session.items)):
        _redirection().note_imported()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Block access to the real store for the whole test, including the setup and teardown of other fixtures."""
    with _redirection().guarding() if _uses_store(item) else nullcontext():
        yield


@pytest.fixture
def raftkv_options() -> Mapping[str, Any]:
    """The options of the stores' nodes, by dotted key. Override or parametrize this fixture to set some."""
    return {}


@pytest.fixture
def raftkv(_raftkv_stores: StorePool, raftkv_options: Mapping[str, Any]) -> Iterator[LocalCluster]:
    """An empty store with one node. Clients find it through RAFTKV_URL."""
    yield from _handed_out(_raftkv_stores, 1, raftkv_options)


@pytest.fixture
def raftkv_cluster(_raftkv_stores: StorePool, raftkv_options: Mapping[str, Any]) -> Iterator[LocalCluster]:
    """An empty store with three nodes, which a test can kill, stop and start. Clients find it through RAFTKV_URL."""
    yield from _handed_out(_raftkv_stores, 3, raftkv_options)


@pytest.fixture(scope="session")
def _raftkv_stores() -> Iterator[StorePool]:
    from raftkv_testing.store_pool import StorePool  # noqa: PLC0415 - only when a test uses a store

    with closing(StorePool()) as stores:
        yield stores


def _handed_out(stores: StorePool, nodes: int, options: Mapping[str, Any]) -> Iterator[LocalCluster]:
    """Direct the clients of RAFTKV_URL to an empty store, with only that store's credentials, during one test."""
    with _redirection().guarding(), pytest.MonkeyPatch.context() as patch:
        for name in _CREDENTIALS:
            patch.delenv(name, raising=False)
        store = stores.get_empty(nodes, options)
        if store.token_file:
            patch.setenv("RAFTKV_TOKEN_FILE", store.token_file)
        with _redirection().to(store.url):
            patch.setenv("RAFTKV_URL", store.url)
            patch.setenv("RAFTKV_MANAGEMENT_URL", store.url)  # which refuses commands such as `raftkv compact`
            yield store


def _uses_store(item: pytest.Item) -> bool:
    """Return whether a test uses a store fixture.

    It checks the private fixture, as a project may define `raftkv`.
    """
    return "_raftkv_stores" in getattr(item, "fixturenames", ())


@cache
def _redirection() -> Redirection:
    from raftkv_testing.store_isolation import Redirection  # noqa: PLC0415 - only when a test uses a store

    return Redirection()
