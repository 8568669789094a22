"""Building blocks for a transport: its settings, its processes, and a base class for simple protocols.

    class LinesSettings(ServingSettings):                  # [transport.lines]: bind, workers, token_file, …
        transport = "lines"
        bind: str = "127.0.0.1:8082"

    class LinesTransport(StreamTransport):                 # reads requests, handles them, formats errors
        ...

    LINES = in_workers(LinesSettings, load="raftkv_transport_lines:LinesTransport")   # the TransportPlugin

Transports with a server of their own also use `worker`, `connections`, `requests`, `shared_metrics` and
`prometheus`. The other modules of this package are private.
"""

from typing import TYPE_CHECKING, Any

from raftkv_core.values import raise_for_status
from raftkv_server.frontend.error_mapping import to_request_error
from raftkv_server.frontend.listener_settings import EXIT_TIMEOUT_S, ListenerSettings, Seconds
from raftkv_server.frontend.settings import ServingSettings, in_workers

if TYPE_CHECKING:
    from raftkv_server.frontend.stream_transport import Client, StreamTransport

__all__ = [
    "EXIT_TIMEOUT_S",
    "Client",
    "ListenerSettings",
    "Seconds",
    "ServingSettings",
    "StreamTransport",
    "in_workers",
    "raise_for_status",
    "to_request_error",
]


def __getattr__(name: str) -> Any:
    """Import `Client` and `StreamTransport` lazily.

    Every command that reads a configuration imports this package's settings.
    """
    if name not in ("Client", "StreamTransport"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from raftkv_server.frontend import stream_transport  # noqa: PLC0415

    return getattr(stream_transport, name)
