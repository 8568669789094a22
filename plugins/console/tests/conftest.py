"""One browser and two stores for all tests: a node that asks for tokens, and a cluster of three that does not."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from plugins.console.tests.driving import Store, Tab
from raftkv_testing.deployment import DEADLINE_S, Deployment
from raftkv_testing.local_cluster import FAST_SETTINGS, LocalCluster
from tests.support.commands import raftkv

QUIET = ("--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update")
"""Chromium then talks only to the store."""


@pytest.fixture(scope="session")
def browser() -> Iterator[Any]:
    from playwright.sync_api import expect, sync_playwright  # only the environment `console` has it

    expect.set_options(timeout=DEADLINE_S * 1_000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=[*QUIET, "--disable-sync"])


@pytest.fixture(scope="session")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """`ops` is an admin, `deploy` may write every key, and `red` is a team that may also read `config/`."""
    folder = tmp_path_factory.mktemp("console")
    with Deployment(folder, storage="memory", extra='access = "names"\nworkers = 1').started() as node:
        added = raftkv("token", "add", "ops", "--admin", "--config", node.config, check=True)
        store = Store(node, added.stdout.strip())
        store.add_name("deploy", write=["*"])
        store.add_name("red", write=["red/*", "locks/red%2F*"], read=["config/*"])
        yield store


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with pytest.MonkeyPatch.context() as patch:
        for name in ("RAFTKV_LOG__SYNC", "RAFTKV_LOG__UNSAFE"):  # the doctor would warn of them
            patch.delitem(FAST_SETTINGS, name)
        with LocalCluster(nodes=3) as running:
            yield running


@pytest.fixture
def open_tab(browser: Any, tmp_path: Path) -> Iterator[Callable[[str], Tab]]:
    """Opens the console of a URL. The test fails if a script fails, breaks the policy, or asks another host."""
    pictures = Path(os.environ.get("CONSOLE_PICTURES", tmp_path))
    tabs: list[Tab] = []
    with ExitStack() as stack:

        def open_one(url: str) -> Tab:
            context = browser.new_context(
                viewport={"width": 1440, "height": 900},
                locale="en-GB",
                timezone_id="Europe/Berlin",
                permissions=["clipboard-read", "clipboard-write"],
            )
            stack.callback(context.close)
            tabs.append(Tab(context.new_page(), url, pictures))
            return tabs[-1]

        yield open_one
    assert [fault for tab in tabs for fault in tab.faults] == []


@pytest.fixture
def tab(open_tab: Callable[[str], Tab], store: Store) -> Tab:
    """The console of the single node, signed in as an admin."""
    return open_tab(store.url).sign_in(store.tokens["ops"])
