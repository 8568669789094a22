"""Listener settings that all transports share.

They are separate from `raftkv_server.frontend` because every command that reads a configuration imports them, and few
of these commands need sockets, TLS or asyncio.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Final, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import force_setattr

from raftkv_core import system
from raftkv_core._util.text_files import read_tokens
from raftkv_core.addresses import Address
from raftkv_core.errors import ConfigError
from raftkv_server.tls.files import LISTENER_KEYS, TlsFiles, load_into

if TYPE_CHECKING:
    from ssl import SSLContext

__all__ = ["EXIT_TIMEOUT_S", "ListenerSettings", "Seconds"]

AUTO_WORKERS_MAX: Final = 8
WORKER_CONNECTIONS: Final = 1_000
FLEET_CONNECTIONS: Final = 12_800
"""Default connection limit of all workers together.

It is enough for 10,000 clients of one user, although connections spread unevenly over the workers, and each worker
reserves a tenth of its limit for other users.
"""
EXIT_TIMEOUT_S: Final = 10.0
"""Seconds after `graceful_timeout_s` in which the processes must exit."""

Seconds = Annotated[float, Meta(gt=0, le=86_400)]


class ListenerSettings(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The options common to every `[transport.<name>]` table."""

    scaled_limits: ClassVar[tuple[str, ...]] = ("connections_max",)
    """The per-worker limits that are scaled up to keep their total when a CPU limit reduces the worker count."""
    serves_fleets: ClassVar[bool] = False
    """Whether all workers together take 12,800 connections by default. Set it only if the transport limits the memory
    for requests and responses across its connections."""

    bind: Annotated[str, Meta(description="The address (host:port) on which clients connect.")]
    insecure: Annotated[
        bool,
        Meta(
            description="Allow clients without a credential, although bind is beyond loopback or another "
            "transport requires one."
        ),
    ] = False
    access: Annotated[
        Literal["auto", "names"],
        Meta(
            description="With `names`, clients must authenticate with a user's token or certificate, or with a "
            "token of token_file. With `auto`, they must do so only if token_file is set."
        ),
    ] = "auto"
    token_file: Annotated[
        str,
        Meta(
            description="A file with the accepted tokens, one on each line. If it is not set, clients need a token "
            "only if access is `names`."
        ),
    ] = ""
    tls_cert_file: Annotated[
        str,
        Meta(
            description="A PEM file with the certificate chain of all listeners. If it is not set, they do not "
            "use TLS."
        ),
    ] = ""
    tls_key_file: Annotated[str, Meta(description="A PEM file with the private key of that certificate.")] = ""
    tls_client_ca_file: Annotated[
        str,
        Meta(
            description="A PEM file with a CA. If it is set, clients must present a certificate that this CA "
            "has signed."
        ),
    ] = ""
    workers: Annotated[
        int,
        Meta(
            description="The number of worker processes. 0 starts one for each core within the CPU limit, but "
            "at most 8.",
            ge=0,
            le=64,
        ),
    ] = 0
    connections_max: Annotated[
        int,
        Meta(
            description="The most open connections for each worker. Further connections are refused. With 0, "
            "the workers of `http` or `etcd` divide 12,800 among them, and any worker gets at least "
            "1,000.",
            ge=0,
            le=100_000,
        ),
    ] = 0
    write_timeout_s: Annotated[
        Seconds, Meta(description="How many seconds a client may leave a response unread.")
    ] = 30.0
    keepalive_s: Annotated[Seconds, Meta(description="How many seconds an idle connection stays open.")] = 300.0
    graceful_timeout_s: Annotated[
        Seconds, Meta(description="How many seconds running requests may take to finish when the node stops.")
    ] = 20.0

    def __post_init__(self) -> None:
        """Raise ValueError for a bad address or bad TLS options, and fill in the default of `connections_max`."""
        self._address("bind")
        if not self.connections_max:
            # A plugin's subclass may be frozen.
            force_setattr(self, "connections_max", self._default_connections_max())
        if bool(self.tls_cert_file) != bool(self.tls_key_file):
            raise ValueError("tls_cert_file and tls_key_file go together: set both or none")
        if self.tls_client_ca_file and not self.tls_cert_file:
            raise ValueError("tls_client_ca_file needs tls_cert_file and tls_key_file")

    def _default_connections_max(self) -> int:
        """Return the default limit of connections for each worker."""
        if not self.serves_fleets:
            return WORKER_CONNECTIONS
        return max(WORKER_CONNECTIONS, math.ceil(FLEET_CONNECTIONS / self._unlimited_workers))

    def _address(self, field: str) -> Address:
        """Parse the option `field` as `host:port`. Raises ValueError, which names the option."""
        try:
            address = Address.parse(getattr(self, field))
        except ValueError as error:
            raise ValueError(f"{field}: {error}") from None
        if address.port == -1:
            raise ValueError(f"{field}: expected host:port, not {address.host!r}")
        return address

    def check_files(self) -> None:
        """Validate the token and certificate files. Raises ConfigError, which names the option."""
        self._check_tokens("token_file")
        self.tls()

    @property
    def tls_files(self) -> TlsFiles:
        return TlsFiles(self.tls_cert_file, self.tls_key_file, self.tls_client_ca_file)

    def tls(self) -> SSLContext | None:
        """Return a TLS context, which ignores later renewals, or None without a certificate. Raises ConfigError."""
        if not self.tls_cert_file:
            return None
        import ssl  # noqa: PLC0415  (slow to import, and rarely needed)

        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        load_into(context, self.tls_files, LISTENER_KEYS)
        # A resumed session would skip the check of the client's certificate.
        if self.tls_client_ca_file:
            context.num_tickets = 0
            context.options |= ssl.OP_NO_TICKET
        return context

    def _check_tokens(self, field: str) -> None:
        path = getattr(self, field)
        if path:
            try:
                read_tokens(Path(path), may_be_empty=self.access == "names")
            except ConfigError as error:
                raise ConfigError(f"{field}: {error}") from error

    @property
    def worker_count(self) -> int:
        """The number of worker processes: `workers` if it is set, otherwise one per core, up to 8.

        Workers do most of the work: they serve the reads, and spend more CPU time on a write than the node process
        does. Beyond 8 workers, the node process is the bottleneck, so more would only use memory.
        """
        return self.workers or min(system.usable_cores(), AUTO_WORKERS_MAX)

    @property
    def _unlimited_workers(self) -> int:
        """The number of workers without a CPU limit."""
        return self.workers or min(system.visible_cores(), AUTO_WORKERS_MAX)

    def fit_to_cpu_limit(self) -> None:
        """Freeze the number of workers, as the CPU limit may change later.

        If the CPU limit reduces the number of workers, raise the per-worker settings named in `scaled_limits`, so
        that the workers together still accept as many clients.
        """
        unlimited_workers = self._unlimited_workers
        # A plugin's subclass may be frozen.
        force_setattr(self, "workers", self.worker_count)
        for name in self.scaled_limits:
            total = getattr(self, name) * unlimited_workers
            force_setattr(self, name, math.ceil(total / self.workers))
