"""Serves the console at `/console/` on the clients' listener. To switch it off:

[plugins]
disabled = ["console"]
"""

from __future__ import annotations

from pathlib import Path

from raftkv_core.hookspecs import Register, hookimpl

__all__ = ["raftkv_register_http_routes"]


@hookimpl(optionalhook=True)
def raftkv_register_http_routes(register: Register) -> None:
    from raftkv_transport_http_falcon.hookspecs import HttpFiles  # noqa: PLC0415 - every command loads this module

    register(HttpFiles("/console/", Path(__file__).with_name("static"), is_home=True))
