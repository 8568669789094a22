"""Registers this plugin with the core, without importing protobuf.

[transport]
use = ["http", "etcd"]
[transport.etcd]
bind = "127.0.0.1:2379"
"""

from __future__ import annotations

import socket
from dataclasses import replace
from typing import Annotated, Final

from msgspec import Meta

from raftkv_core.addresses import Address
from raftkv_core.hookspecs import CommandPlugin, Listener, Register, hookimpl
from raftkv_core.limits import TXN_OPERATIONS_MAX
from raftkv_server.frontend import Seconds, ServingSettings, in_workers
from raftkv_transport_etcd.grpc_metrics import GRPC_COUNTS

__all__ = ["ETCD", "EtcdSettings", "raftkv_register_commands", "raftkv_register_transport"]


class EtcdSettings(ServingSettings, kw_only=True):
    """The settings in `[transport.etcd]`."""

    transport = "etcd"
    counts = (
        "connections_dropped_total",
        "failures_total",
        "server_errors_total",
        "watches",
        "_revision",
        *GRPC_COUNTS,
    )
    serves_fleets = True
    scaled_limits = ("connections_max", "streams_max", "watches_max")

    bind: Annotated[str, Meta(description="The address (host:port) on which etcd's clients connect.")] = (
        "127.0.0.1:2379"
    )
    advertise: Annotated[
        str,
        Meta(
            description="The address (host:port) that etcd's list of members shows for this node. If it is "
            "empty, bind is shown."
        ),
    ] = ""
    streams_max: Annotated[
        int, Meta(description="The most open requests and streams for each worker. Further ones are refused.", ge=1)
    ] = 30_000
    watches_max: Annotated[
        int, Meta(description="The most watches for each worker. Further ones are refused.", ge=1)
    ] = 50_000
    txn_operations_max: Annotated[
        int,
        Meta(
            description="The most operations in one branch of a transaction, like etcd's --max-txn-ops.",
            ge=1,
            le=TXN_OPERATIONS_MAX,
        ),
    ] = 128
    bodies_bytes_max: Annotated[
        int,
        Meta(
            description="The maximum size of all large requests that one worker holds at once. Further ones are "
            "refused.",
            ge=4 << 20,
        ),
    ] = 64 << 20
    answers_bytes_max: Annotated[
        int,
        Meta(
            description="The maximum size of all unread responses in one worker. Above it, the worker closes "
            "stalled connections, and then those with the most unread bytes.",
            ge=4 << 20,
        ),
    ] = 256 << 20
    progress_s: Annotated[
        Seconds,
        Meta(
            description="A watch with progress_notify is sent the current revision after this many seconds "
            "without an event."
        ),
    ] = 15.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.advertise:
            self._address("advertise")

    @property
    def client_url(self) -> str:
        """The client URL that MemberList reports. A wildcard bind address is replaced by the host name."""
        host, port = Address.parse(self.advertise or self.bind)
        if host in {"", "*", "0.0.0.0", "::"}:  # noqa: S104 - only compared
            host = socket.gethostname()
        scheme = "https" if self.tls_cert_file else "http"
        return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


_PLAIN: Final = in_workers(
    EtcdSettings,
    load="raftkv_transport_etcd.serving.transport:EtcdTransport",
    summary="etcd's v3 protocol: gRPC and the JSON gateway, in separate processes",
)


def _listeners(settings: EtcdSettings) -> list[Listener]:
    return [replace(each, name="etcd", advertise=settings.advertise) for each in _PLAIN.listeners(settings)]


ETCD: Final = replace(_PLAIN, listeners=_listeners)


@hookimpl
def raftkv_register_transport(register: Register) -> None:
    register(ETCD)


@hookimpl
def raftkv_register_commands(register: Register) -> None:
    summary = "Move from a running etcd, or convert its snapshot."
    register(CommandPlugin("etcd", "raftkv_transport_etcd.migration.command:app", summary, group="Backup and repair"))
