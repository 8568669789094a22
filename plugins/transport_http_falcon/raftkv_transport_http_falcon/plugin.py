"""Registers this plugin with the core, without importing Falcon or gunicorn.

[transport]
use = ["http"]
[transport.http]
bind = "127.0.0.1:8080"
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from ipaddress import ip_network
from typing import Annotated

import msgspec
from msgspec import Meta

from raftkv_core.hookspecs import CommandPlugin, Listener, MiddlewarePlugin, Register, TransportPlugin, hookimpl
from raftkv_server.frontend import EXIT_TIMEOUT_S, ListenerSettings, Seconds
from raftkv_transport_http_falcon.commands import COMMANDS, GROUPS

__all__ = ["HttpSettings", "raftkv_register_commands", "raftkv_register_middleware", "raftkv_register_transport"]


class HttpSettings(ListenerSettings, kw_only=True):
    """The settings in `[transport.http]`."""

    serves_fleets = True

    bind: Annotated[str, Meta(description="address for clients, host:port")] = "127.0.0.1:8080"
    advertise: Annotated[str, Meta(description="address announced to clients, host:port; empty: bind")] = ""
    management_bind: Annotated[
        str, Meta(description="address for management, such as changes of members, host:port; empty: none")
    ] = "127.0.0.1:6000"
    management_insecure: Annotated[
        bool, Meta(description="allow management_bind on a non-loopback address without a token or TLS")
    ] = False
    hosts: Annotated[
        list[str],
        Meta(
            description="extra host names allowed in the Host header; checked on loopback listeners without a token"
        ),
    ] = msgspec.field(default_factory=list)
    join_token_file: Annotated[
        str, Meta(description="file with the tokens of the management listener; empty: token_file")
    ] = ""
    # The URL of a list's page names three keys, each of up to 12 KiB when percent-encoded.
    header_bytes_max: Annotated[
        int,
        Meta(
            description="maximum size of request line and headers; larger ones get status 431", ge=4_096, le=1 << 20
        ),
    ] = 64 << 10
    headers_max: Annotated[
        int, Meta(description="maximum number of header lines; more get status 431", ge=16, le=1_000)
    ] = 100
    body_bytes_max: Annotated[
        int, Meta(description="maximum size of a request body; larger ones get status 413", ge=2 << 20, le=64 << 20)
    ] = 4 << 20
    bodies_bytes_max: Annotated[
        int,
        Meta(
            description="maximum size of all request bodies in one worker; more get status 503",
            ge=4 << 20,
            le=1 << 40,
        ),
    ] = 64 << 20
    answers_bytes_max: Annotated[
        int,
        Meta(
            description="maximum size of unread responses in one worker; beyond it, connections are closed: "
            "stalled ones first, then those with the most unread bytes",
            ge=4 << 20,
        ),
    ] = 64 << 20
    header_timeout_s: Annotated[
        Seconds, Meta(description="time from a request's first byte (or the connection) to the end of its headers")
    ] = 10.0
    body_timeout_s: Annotated[
        Seconds, Meta(description="time from the end of the headers to the end of the body")
    ] = 30.0
    keepalive_s: Annotated[Seconds, Meta(description="how long an idle connection stays open")] = 15.0
    page_rows_max: Annotated[int, Meta(description="maximum number of rows on a page of a list", ge=1, le=10_000)] = (
        1_000
    )
    page_bytes_max: Annotated[
        int, Meta(description="maximum size of the keys and values on a page of a list", ge=64 << 10)
    ] = 4 << 20
    heartbeat_s: Annotated[
        Seconds, Meta(description="time without changes after which a watch sends a heartbeat")
    ] = 15.0
    access_log: Annotated[bool, Meta(description="log each request at level info, and send X-Request-ID")] = False
    trusted_proxies: Annotated[
        list[str], Meta(description="addresses or networks of proxies whose X-Forwarded-For is logged as the client")
    ] = msgspec.field(default_factory=list)
    gunicorn_config_file: Annotated[str, Meta(description="a gunicorn.conf.py with server hooks; empty: none")] = ""

    def __post_init__(self) -> None:
        """Raise ValueError if an address is malformed, or if settings contradict each other."""
        super().__post_init__()
        if self.management_bind and self._address("bind").overlaps(self._address("management_bind")):
            raise ValueError(f"management_bind and bind are both {self.bind}; use different ports")
        if self.advertise:
            # Parsing the address validates it.
            self._address("advertise")
        if self.keepalive_s >= self.graceful_timeout_s:
            raise ValueError(
                "keepalive_s must be below graceful_timeout_s; otherwise a stop would interrupt requests"
            )
        if self.bodies_bytes_max < self.body_bytes_max:
            raise ValueError("bodies_bytes_max must be at least body_bytes_max")

        for proxy in self.trusted_proxies:
            try:
                ip_network(proxy)
            except ValueError as error:
                raise ValueError(f"trusted_proxies: {error}; write 10.0.0.7 or 10.0.0.0/24") from None

    def check_files(self) -> None:
        super().check_files()
        self._check_tokens("join_token_file")

    @property
    def management_token_file(self) -> str:
        return self.join_token_file or self.token_file


def _listeners(settings: HttpSettings) -> Sequence[Listener]:
    """Describe the clients' listener, and the management listener if there is one."""
    is_encrypted = bool(settings.tls_cert_file)
    both_require_credential = settings.access == "names" or bool(settings.tls_client_ca_file)
    asks = both_require_credential or bool(settings.token_file)
    clients = Listener(
        "http",
        settings.bind,
        protected=asks or is_encrypted,
        insecure=settings.insecure,
        advertise=settings.advertise,
        asks_for_credential=asks,
        is_encrypted=is_encrypted,
    )
    if not settings.management_bind:
        return [clients]

    asks = both_require_credential or bool(settings.management_token_file)
    management = Listener(
        "management",
        settings.management_bind,
        protected=asks or is_encrypted,
        insecure=settings.management_insecure,
        asks_for_credential=asks,
        is_encrypted=is_encrypted,
    )
    return [clients, management]


@hookimpl
def raftkv_register_transport(register: Register) -> None:
    register(
        TransportPlugin(
            name="http",
            settings=HttpSettings,
            command=lambda _settings: [sys.executable, "-m", "raftkv_transport_http_falcon"],
            listeners=_listeners,
            stop_s=lambda settings: settings.graceful_timeout_s + EXIT_TIMEOUT_S,
            waits=True,
            check=lambda settings: settings.check_files(),
            dry_run="raftkv_transport_http_falcon.serving.dry_run:dry_run",
            summary="HTTP API: Falcon under gunicorn, in separate processes",
        )
    )


@hookimpl
def raftkv_register_middleware(register: Register) -> None:
    register(
        MiddlewarePlugin(
            "opentelemetry",
            "raftkv_transport_http_falcon.serving.tracing:Tracing",
            summary="a span for each HTTP request, configured by the OTEL_* variables",
            requires={
                "opentelemetry.sdk": "opentelemetry-sdk>=1.39",
                "opentelemetry.exporter": "opentelemetry-exporter-otlp-proto-http>=1.39",
            },
        )
    )


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    for name, load, summary in COMMANDS:
        register(CommandPlugin(name=name, load=load, help=summary, group=GROUPS.get(name, "")))
