"""The console as a plugin, without a browser."""

from __future__ import annotations

from raftkv_transport_http_falcon.serving.plugin_routes import find_routes


def test_one_line_switches_it_off() -> None:
    """It is served by default, and not with `disabled = ["console"]`."""
    assert [route.path for _entry, route in find_routes([])] == ["/console/"]
    assert list(find_routes(["console"])) == []
