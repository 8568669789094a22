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

    bind: Annotated[str, Meta(description="The address (host:port) on which clients connect.")] = "127.0.0.1:8080"
    advertise: Annotated[
        str,
        Meta(description="The address (host:port) that is announced to clients. If it is empty, bind is announced."),
    ] = ""
    management_bind: Annotated[
        str,
        Meta(
            description="The address (host:port) for management requests, such as changes of members. If it is "
            "empty, there is no management listener."
        ),
    ] = "127.0.0.1:6000"
    management_insecure: Annotated[
        bool, Meta(description="The same as insecure, for the listener at management_bind.")
    ] = False
    hosts: Annotated[
        list[str],
        Meta(
            description="Further host names that are allowed in the Host header. A listener without tokens "
            "checks that header if it is on loopback, or if this option is set."
        ),
    ] = msgspec.field(default_factory=list)
    join_token_file: Annotated[
        str,
        Meta(
            description="A file with the tokens that the management listener accepts. If it is not set, "
            "token_file is used."
        ),
    ] = ""
    # The URL of a list's page names three keys, each of up to 12 KiB when percent-encoded.
    header_bytes_max: Annotated[
        int,
        Meta(
            description="The maximum size of a request line with its headers. A larger request gets status 431.",
            ge=4_096,
            le=1 << 20,
        ),
    ] = 64 << 10
    headers_max: Annotated[
        int,
        Meta(description="The maximum number of header lines. A request with more gets status 431.", ge=16, le=1_000),
    ] = 100
    body_bytes_max: Annotated[
        int,
        Meta(
            description="The maximum size of a request body. A larger request gets status 413.",
            ge=2 << 20,
            le=64 << 20,
        ),
    ] = 4 << 20
    bodies_bytes_max: Annotated[
        int,
        Meta(
            description="The maximum size of all request bodies that one worker holds at once. Further requests "
            "get status 503.",
            ge=4 << 20,
            le=1 << 40,
        ),
    ] = 64 << 20
    answers_bytes_max: Annotated[
        int,
        Meta(
            description="The maximum size of all unread responses in one worker. Above it, the worker closes "
            "stalled connections, and then those with the most unread bytes.",
            ge=4 << 20,
        ),
    ] = 64 << 20
    header_timeout_s: Annotated[
        Seconds,
        Meta(
            description="How many seconds a client has to send its headers, counted from the request's first "
            "byte or from connecting."
        ),
    ] = 10.0
    body_timeout_s: Annotated[
        Seconds, Meta(description="How many seconds a client has to send the body after the headers.")
    ] = 30.0
    keepalive_s: Annotated[Seconds, Meta(description="How many seconds an idle connection stays open.")] = 15.0
    page_rows_max: Annotated[
        int, Meta(description="The maximum number of keys on one page of a list.", ge=1, le=10_000)
    ] = 1_000
    page_bytes_max: Annotated[
        int, Meta(description="The maximum size of the keys and values on one page of a list.", ge=64 << 10)
    ] = 4 << 20
    heartbeat_s: Annotated[
        Seconds, Meta(description="A watch sends a heartbeat after this many seconds without a change.")
    ] = 15.0
    access_log: Annotated[
        bool,
        Meta(
            description="Whether each request is logged at the level info, and gets the response header X-Request-ID."
        ),
    ] = False
    trusted_proxies: Annotated[
        list[str],
        Meta(
            description="The addresses or networks of your proxies. For their requests, the log takes the "
            "client's address from X-Forwarded-For."
        ),
    ] = msgspec.field(default_factory=list)
    gunicorn_config_file: Annotated[str, Meta(description="The path of a gunicorn.conf.py with server hooks.")] = ""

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
        protected=asks,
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
        protected=asks,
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
                "opentelemetry.sdk": "opentelemetry-sdk>=1.43",
                "opentelemetry.exporter": "opentelemetry-exporter-otlp-proto-http>=1.43",
            },
        )
    )


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    for name, load, summary in COMMANDS:
        register(CommandPlugin(name=name, load=load, help=summary, group=GROUPS.get(name, "")))
