"""A TCP proxy whose target a shell can switch."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftkv_testing.ports import free_ports

CUT = "rm target; until [ -e is-cut ]; do sleep 0.01; done"
"""Closes all connections. `echo PORT >next; mv next target` accepts new ones again."""


@contextmanager
def switching_proxy(folder: Path, port: int) -> Iterator[str]:
    """Yield its address. It leads to the port in the file `target`."""
    (target := folder / "target").write_text(str(port))
    (own,), stop, listens = free_ports(1), threading.Event(), threading.Event()
    open_ends: set[asyncio.StreamWriter] = set()

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        open_ends.add(writer)
        with suppress(OSError):
            while target.exists() and (data := await reader.read(1 << 16)):
                writer.write(data)
                await writer.drain()
        writer.transport.abort()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", int(target.read_text()))
            await asyncio.gather(pump(reader, far_writer), pump(far_reader, writer))
        writer.transport.abort()

    async def serve() -> None:
        server = await asyncio.start_server(connect, "127.0.0.1", own)
        listens.set()
        while not stop.is_set():
            if not target.exists():
                while open_ends:
                    open_ends.pop().transport.abort()
                (folder / "is-cut").touch()
            await asyncio.sleep(0.005)
        server.close()
        for end in open_ends:
            end.transport.abort()
        await asyncio.sleep(0.1)

    (thread := threading.Thread(target=lambda: asyncio.run(serve()))).start()
    listens.wait()
    try:
        yield f"127.0.0.1:{own}"
    finally:
        stop.set()
        thread.join()
