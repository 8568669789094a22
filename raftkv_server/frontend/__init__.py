"""Building blocks for any transport: processes, sockets, credentials, connections and figures.

class LinesSettings(ServingSettings):                  # [transport.lines]: bind, workers, token_file, …
    transport = "lines"
    bind: str = "127.0.0.1:8082"

class LinesTransport(StreamTransport):                 # reads requests, answers them, formats errors
    ...

LINES = in_workers(LinesSettings, load="raftkv_transport_lines:LinesTransport")   # the TransportPlugin

settings.py   settings for users, and the plugin's descriptor
streams.py    connections: limits, timeouts, authentication, orderly stop
accepting.py  accepts connections and performs TLS handshakes; `tls_failures.py` reports those that fail
flow.py       flow control of one connection; `unread.py` limits the unread answers of all
tcp.py        the kernel's view of a connection
upgrades.py   ignores offers to upgrade HTTP/1.1
failures.py   errors as clients should see them
workers.py    processes; `python -m raftkv_server.frontend` is the first of them
sockets.py    listening sockets, and the limit of open files
tokens.py     token files; `raftkv_server.auth` has names and their rights
shared.py     counters shared by all workers
"""

from typing import TYPE_CHECKING, Any

from raftkv_core.values import raise_for_status
from raftkv_server.frontend.failures import to_request_error
from raftkv_server.frontend.settings import ServingSettings, in_workers

if TYPE_CHECKING:
    from raftkv_server.frontend.streams import Client, StreamTransport

__all__ = ["Client", "ServingSettings", "StreamTransport", "in_workers", "raise_for_status", "to_request_error"]


def __getattr__(name: str) -> Any:
    """Import connections on first use: every command that reads a configuration imports this package's settings."""
    if name not in ("Client", "StreamTransport"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from raftkv_server.frontend import streams  # noqa: PLC0415

    return getattr(streams, name)
