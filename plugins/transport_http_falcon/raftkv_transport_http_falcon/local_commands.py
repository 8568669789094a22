"""`raftkv token` and `raftkv settings` of the client, with the parts that need the server: `--config`, and the
descriptions of settings. The client's commands find these in their context, and import nothing of the server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer
import typer.main

from raftkv_client.cli import COMMANDS

if TYPE_CHECKING:
    from raftkv_server.auth import Administration

__all__ = ["settings", "token"]


def _load(name: str) -> Any:
    module, _, attribute = next(load for known, load, _summary in COMMANDS if known == name).partition(":")
    return getattr(import_module(module), attribute)


def _administer(path: Path, call: Callable[[Administration], Awaitable[dict[str, Any]]]) -> dict[str, Any]:
    """Return the answer of the local node with this configuration."""
    import asyncio  # noqa: PLC0415 - slow to import, like the next three

    from raftkv_core.config import load_config  # noqa: PLC0415
    from raftkv_core.registry import Registry  # noqa: PLC0415
    from raftkv_server.frontend.worker import administration  # noqa: PLC0415

    async def run() -> dict[str, Any]:
        async with administration(load_config(path, registry=Registry.discover()).config) as users:
            return await call(users)

    return asyncio.run(run())


def _descriptions() -> dict[str, str]:
    from raftkv_core.commands import SETTINGS  # noqa: PLC0415 - slow to import

    return {name: setting.doc for name, setting in SETTINGS.items()}


token = typer.main.get_group(_load("token"))
token.context_settings["obj"] = _administer

settings = typer.Typer(add_completion=False)
settings.command(context_settings={"obj": _descriptions})(_load("settings"))
