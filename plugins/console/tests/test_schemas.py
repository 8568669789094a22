"""A value that breaks a schema, in a browser."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from plugins.console.tests.driving import IN_A_BROWSER, Tab, expect
from raftkv_testing.deployment import Deployment

pytestmark = IN_A_BROWSER


def test_rejected_value_shows_its_error_and_stays_editable(open_tab: Callable[[str], Tab], tmp_path: Path) -> None:
    """The editor keeps what was typed."""
    extra = 'workers = 1\n[write_check]\nuse = ["schema"]'
    with Deployment(tmp_path / "node", storage="memory", extra=extra).started() as node:
        schema = b'{"properties": {"rate": {"maximum": 100}}}'
        assert node.request("PUT", "/v1/kv/raftkv/schemas/limits/", schema).status == 204
        tab = open_tab(f"http://127.0.0.1:{node.port}")
        tab.go("edit?prefix=limits/")
        tab.field("Key, after limits/").fill("api")
        tab.field("Value").fill('{"rate": 250}')
        tab.press("Save")
        tab.shows("at /rate: 250 is greater than the maximum of 100")
        expect(tab.field("Value")).to_have_value('{"rate": 250}')
        tab.field("Value").fill('{"rate": 25}')
        tab.press("Save")
        tab.shows("Details")
        assert node.request("GET", "/v1/kv/limits/api").body == b'{"rate": 25}'
        tab.page.close()
