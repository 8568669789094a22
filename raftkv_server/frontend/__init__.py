"""Building blocks for a transport: its settings, its processes, and base classes that secure it.

    class LinesSettings(ServingSettings):                  # [transport.lines]: bind, workers, token_file, …
        transport = "lines"
        bind: str = "127.0.0.1:8082"

    class LinesTransport(StreamTransport):                 # reads requests, handles them, formats errors
        ...

    LINES = in_workers(LinesSettings, load="raftkv_transport_lines:LinesTransport")   # the TransportPlugin

`ProtocolTransport` wraps a server library. Transports with a server of their own also use `worker`, `connections`,
`requests`, `shared_metrics` and `prometheus`. The other modules of this package are private.
"""

from typing import TYPE_CHECKING, Any

from raftkv_core.values import raise_for_status
from raftkv_server.frontend.error_mapping import to_request_error
from raftkv_server.frontend.listener_settings import EXIT_TIMEOUT_S, ListenerSettings, Seconds
from raftkv_server.frontend.settings import ServingSettings, in_workers

if TYPE_CHECKING:
    from raftkv_server.frontend.protocol_transport import ProtocolTransport
    from raftkv_server.frontend.stream_transport import Client, StreamTransport

__all__ = [
    "EXIT_TIMEOUT_S",
    "Client",
    "ListenerSettings",
    "ProtocolTransport",
    "Seconds",
    "ServingSettings",
    "StreamTransport",
    "in_workers",
    "raise_for_status",
    "to_request_error",
]


def __getattr__(name: str) -> Any:
    """Import `Client` and the base classes lazily.

    Every command that reads a configuration imports this package's settings.
    """
    if name not in ("Client", "ProtocolTransport", "StreamTransport"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from raftkv_server.frontend import protocol_transport, stream_transport  # noqa: PLC0415

    return getattr(protocol_transport if name == "ProtocolTransport" else stream_transport, name)
