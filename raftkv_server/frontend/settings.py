"""Settings that every transport offers to its users, and the descriptor built from them."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar

from msgspec import Meta

from raftkv_core.errors import ConfigError
from raftkv_core.hookspecs import Listener, TransportPlugin
from raftkv_server.frontend.listener_settings import EXIT_TIMEOUT_S, ListenerSettings, Seconds

if TYPE_CHECKING:
    from raftkv_server.auth.token_files import TokenFile

__all__ = ["ServingSettings", "in_workers"]


class ServingSettings(ListenerSettings, kw_only=True):
    """Base schema of `[transport.<name>]`.

    A plugin's schema subclasses it, sets `transport` and `bind`, and adds its own keys.
    """

    transport: ClassVar[str]
    """The name for `[transport] use`."""
    counts: ClassVar[tuple[str, ...]] = ()
    """Names of additional counters, besides those of connections and requests. One that only grows ends in
    `_total`."""

    request_timeout_s: Annotated[
        Seconds, Meta(description="How many seconds a client has to send a request, counted from its first byte.")
    ] = 30.0

    def figures(self) -> tuple[str, ...]:
        """Return the transport's metric names: the standard connection and request counters, then `counts`."""
        return (
            "connections",
            "connections_refused_total",
            "handshakes_refused_total",
            "requests_total",
            *self.counts,
        )

    def tokens(self) -> TokenFile | None:
        """Return the accepted tokens, or None if clients need none. Raises ConfigError for an unusable file.

        This is for transports that check tokens themselves. They do not support users, so `access = "names"` requires
        a token file.
        """
        from raftkv_server.auth.token_files import TokenFile  # noqa: PLC0415 - slow to import

        if self.access == "names" and not self.token_file:
            raise ConfigError(
                f"transport {self.transport} does not support users; set transport.{self.transport}.token_file"
            )
        return TokenFile(Path(self.token_file)) if self.token_file else None


def in_workers(settings: type[ServingSettings], *, load: str, summary: str = "") -> TransportPlugin:
    """Return the descriptor of a transport that runs `load`, an `InProcessTransport`, in worker processes."""

    def listeners(chosen: ServingSettings) -> list[Listener]:
        asks_for_credential = chosen.access == "names" or bool(chosen.token_file or chosen.tls_client_ca_file)
        clients = Listener(
            "clients",
            chosen.bind,
            protected=asks_for_credential,
            insecure=chosen.insecure,
            asks_for_credential=asks_for_credential,
            is_encrypted=bool(chosen.tls_cert_file),
        )
        return [clients]

    schema = f"{settings.__module__}:{settings.__qualname__}"
    return TransportPlugin(
        name=settings.transport,
        settings=settings,
        command=lambda _settings: [sys.executable, "-m", "raftkv_server.frontend", schema, load],
        listeners=listeners,
        stop_s=lambda chosen: chosen.graceful_timeout_s + EXIT_TIMEOUT_S,
        check=lambda chosen: chosen.check_files(),
        waits=True,
        summary=summary,
    )
