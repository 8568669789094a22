"""What a revert costs its caller."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv_core.interfaces.transport import Range
from raftkv_server.rates.metered_store import MeteredStore


def test_preview_is_charged_for_each_key_once_per_revision(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The read of the newest keys, which only divides the range into pages, does not count against a rate limit."""
    charged_keys = []
    read = MeteredStore.range

    async def recorded_read(*arguments: Any, **options: Any) -> Range:
        page = await read(*arguments, **options)
        charged_keys.extend(key for key, _record in page.rows)
        return page

    to = served.request("PUT", "/v1/kv/a", b"old").headers["raftkv-revision"]
    served.request("PUT", "/v1/kv/a", b"new")
    monkeypatch.setattr(MeteredStore, "range", recorded_read)
    assert served.get(f"/v1/revert?prefix=a&to={to}").status == 200
    assert charged_keys == [b"a", b"a"]
