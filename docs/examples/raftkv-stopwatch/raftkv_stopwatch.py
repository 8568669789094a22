"""Falcon middleware: each response has its duration in the header `Server-Timing`, which browsers display."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from raftkv_core import MiddlewarePlugin, Register, hookimpl

if TYPE_CHECKING:
    from falcon.asgi import Request, Response


class Settings(Struct, forbid_unknown_fields=True):
    metric: Annotated[str, Meta(description="name of the duration in the header", pattern="^[a-z]+$")] = "raftkv"


class Stopwatch:
    def __init__(self, settings: Settings) -> None:
        self.metric = settings.metric

    async def process_request(self, req: Request, _resp: Response) -> None:
        req.context.began = time.perf_counter()

    async def process_response(self, req: Request, resp: Response, _resource: object, _succeeded: bool) -> None:
        if "began" in req.context:  # earlier middleware may have responded first
            duration_ms = (time.perf_counter() - req.context.began) * 1_000
            resp.set_header("Server-Timing", f"{self.metric};dur={duration_ms:.1f}")


@hookimpl
def raftkv_register_middleware(register: Register) -> None:
    register(MiddlewarePlugin("stopwatch", "raftkv_stopwatch:Stopwatch", settings=Settings))
