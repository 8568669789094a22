"""The settings for TLS between members, which are the same for every engine."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, NamedTuple

from msgspec import Meta, Struct

from raftkv_core.errors import ConfigError
from raftkv_server.tls.files import MEMBER_KEYS, TlsFiles, load_into

if TYPE_CHECKING:
    from ssl import SSLContext

__all__ = ["MemberContexts", "MemberTlsSettings"]


class MemberContexts(NamedTuple):
    """The mutual TLS 1.3 contexts for a member's incoming and outgoing peer connections."""

    server: SSLContext
    client: SSLContext

    @staticmethod
    def is_for_members(certificate: bytes) -> bool:
        """Whether a caller's verified certificate (DER) is a member's.

        The `server` TLS context alone would also accept a client-only certificate signed by the same CA.
        """
        from raftkv_server.tls import certificates  # noqa: PLC0415  (large, and only needed with TLS)

        return certificates.is_for_members(certificate)


class MemberTlsSettings(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The peer TLS options of `[consensus.<name>]`. A subclass with a `__post_init__` must call this one."""

    tls_certificate_file: Annotated[
        str,
        Meta(
            description="A PEM file with this node's certificate, for connections between members. If it is "
            "empty, members do not use TLS."
        ),
    ] = ""
    tls_key_file: Annotated[str, Meta(description="A PEM file with the private key of that certificate.")] = ""
    tls_authority_file: Annotated[
        str, Meta(description="A PEM file with the CA that must have signed the other members' certificates.")
    ] = ""
    tls_accept_clear_text: Annotated[
        bool,
        Meta(
            description="Whether the node also talks to members that do not use TLS. Set it only while you move "
            "a running cluster to TLS."
        ),
    ] = False

    def __post_init__(self) -> None:
        if any(self.tls_files) and not all(self.tls_files):
            raise ValueError("tls_certificate_file, tls_key_file and tls_authority_file go together: set all or none")
        if self.tls_accept_clear_text and not self.tls_certificate_file:
            raise ValueError("tls_accept_clear_text needs tls_certificate_file, tls_key_file and tls_authority_file")

    @property
    def tls_files(self) -> TlsFiles:
        """The paths of certificate, key and CA; empty strings without TLS."""
        return TlsFiles(self.tls_certificate_file, self.tls_key_file, self.tls_authority_file)

    @property
    def requires_tls(self) -> bool:
        """Whether every peer must present a certificate."""
        return bool(self.tls_certificate_file) and not self.tls_accept_clear_text

    def check_tls_files(self, engine: str) -> None:
        """Raise ConfigError, which names the engine's table and the key, if the TLS files are invalid."""
        try:
            if self.tls_certificate_file:
                self.tls_contexts()
        except ConfigError as error:
            raise ConfigError(f"[consensus.{engine}] {error}") from error

    def tls_contexts(self) -> MemberContexts:
        """Build the server and client TLS contexts from the files, which must be set.

        Raises ConfigError, which names the key.
        """
        import ssl  # noqa: PLC0415  (slow to import, and rarely needed)

        contexts = MemberContexts(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        for context in contexts:
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            load_into(context, self.tls_files, MEMBER_KEYS)
        # Session tickets are off, because a resumed session would skip the check of the certificate.
        contexts.server.num_tickets = 0
        contexts.client.hostname_checks_common_name = False
        return contexts
