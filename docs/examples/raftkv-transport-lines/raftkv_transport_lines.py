"""A request is a line, and so is its answer. Keys and values are percent-encoded, as in a URL.

put hello good%20day   ->  ok 1
get hello              ->  ok 1 good%20day
get nothing            ->  none 1

If the listener requires a token, `token SECRET` comes first. An empty line hangs up.
"""

from urllib.parse import quote_from_bytes

from raftkv_core import InvalidRequest, Register, RequestError, commands, hookimpl
from raftkv_server.frontend import Client, ServingSettings, StreamTransport, in_workers, raise_for_status

Request = tuple[Client, list[bytes]]


class LinesSettings(ServingSettings):
    transport = "lines"
    bind: str = "127.0.0.1:8082"


def unquote(word: bytes) -> bytes:
    """urllib would block the event loop for half a second with a large value. Raises ValueError for a lone %."""
    return word.replace(b"\\", b"%5C").replace(b"%", b"\\x").decode("unicode_escape").encode("latin-1")


class LinesTransport(StreamTransport):
    limits_callers = True  # admits every user, so `answer` must use `client.store`, never `self.store`

    async def read(self, client: Client) -> Request | None:
        line = (await client.readuntil(b"\n")).rstrip(b"\r\n")
        return (client, [unquote(word) for word in line.split(b" ")]) if line else None

    def token(self, request: Request) -> bytes | None:
        _client, words = request
        return words[-1] if words[0] == b"token" else None

    async def answer(self, request: Request) -> bytes:
        client, words = request
        match words:
            case [b"put", key, value]:
                outcome = raise_for_status(await client.store.propose(commands.put(key, value)))
                return b"ok %d\n" % outcome.revision
            case [b"get", key]:
                record, info = await client.store.get(key)
                if record is None:
                    return b"none %d\n" % info.revision
                return f"ok {info.revision} {quote_from_bytes(record.value)}\n".encode()
            case [b"token", _]:
                return b"ok\n"
        raise InvalidRequest("write: put KEY VALUE, or: get KEY")

    def failure(self, error: RequestError) -> bytes:
        return f"{type(error).__name__} {error}\n".encode()


LINES = in_workers(LinesSettings, load="raftkv_transport_lines:LinesTransport")


@hookimpl
def raftkv_register_transport(register: Register) -> None:
    register(LINES)
