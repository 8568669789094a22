"""The reference protocol on asyncio's own stream server, wrapped in `ProtocolTransport`."""

import asyncio
from contextlib import closing, suppress

from msgspec import msgpack

from raftkv_core import RequestError, commands
from raftkv_server.frontend import ProtocolTransport, raise_for_status, to_request_error
from tests.testing.reference_transport import ReferenceClient, frame, read_frame

HANDSHAKE = b"hello"


class Wrapped(ProtocolTransport):
    async def open_server(self):
        return lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), self.serve)

    async def close_server(self, deadline_s):
        """The handlers end with their connections."""

    async def serve(self, reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, OSError):
            while True:
                request = msgpack.decode(await read_frame(reader))
                try:
                    store = await self.store_for(writer.transport, request["token"].encode())
                    writer.write(frame(await perform(store, request)))
                except RequestError as error:
                    writer.write(frame({"error": type(to_request_error(error)).__name__, "message": str(error)}))


class Undeclared(Wrapped):
    enforces_security = False


async def perform(store, request):
    if request["op"] == "put":
        outcome = await store.propose(commands.put(request["key"], request["value"]))
        return {"revision": raise_for_status(outcome).revision}
    record, info = await store.get(request["key"])
    return {"value": record and record.value, "revision": info.revision}


class WithHandshake(Wrapped):
    """Like a WebSocket server: loses what arrives with the handshake, and closes only its own side after an error."""

    async def serve(self, reader, writer):
        with closing(writer), suppress(OSError):
            if await reader.read(65_536) == HANDSHAKE:
                writer.write(HANDSHAKE)
                await super().serve(reader, writer)
                return
            writer.write_eof()
            while await reader.read(65_536):
                pass


class ClientWithHandshake(ReferenceClient):
    def __init__(self, address):
        super().__init__(address)
        self.socket.sendall(HANDSHAKE)
        self.read(len(HANDSHAKE))
