"""The table `[sign_in.jwt]`."""

from __future__ import annotations

from typing import Annotated, Literal
from urllib.parse import urlsplit

from msgspec import Meta, Struct

from raftkv_core.addresses import Address

__all__ = ["JwtSettings"]

Algorithm = Literal["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"]
"""Only those with public keys: with a shared secret, whoever reads a node's files could make tokens."""


class JwtSettings(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """Tokens of one issuer, and the names that they stand for."""

    issuer: Annotated[str, Meta(description="the exact `iss` of the tokens", min_length=1)]
    audience: Annotated[str, Meta(description="a value that their `aud` must have", min_length=1)]
    algorithms: Annotated[
        tuple[Algorithm, ...], Meta(description="the signatures that are accepted", min_length=1)
    ] = ("RS256",)
    claim: Annotated[str, Meta(description="the claim whose text is looked up in names", min_length=1)] = "sub"
    names: Annotated[
        dict[str, str], Meta(description="each accepted value of that claim, with its name in RaftKV", min_length=1)
    ]
    keys_file: Annotated[str, Meta(description="the issuer's public keys, as JWKS or PEM; or set jwks_url")] = ""
    jwks_url: Annotated[str, Meta(description="address of the issuer's JWKS; https, except on loopback")] = ""
    jwks_ca_file: Annotated[str, Meta(description="CA (PEM) to trust at jwks_url; empty: the system's")] = ""
    jwks_token_file: Annotated[str, Meta(description="file with a bearer token that jwks_url requires")] = ""
    refresh_s: Annotated[float, Meta(description="seconds between two fetches of jwks_url", ge=1, le=86_400)] = 300.0

    def __post_init__(self) -> None:
        if bool(self.keys_file) == bool(self.jwks_url):
            raise ValueError("set either keys_file or jwks_url")
        url = urlsplit(self.jwks_url)
        if "@" in url.netloc:
            raise ValueError("jwks_url must not contain a password; use jwks_token_file")
        is_safe = url.scheme == "https" or (url.scheme == "http" and self.is_local)
        if self.jwks_url and not (is_safe and url.hostname and url.port != 0):
            raise ValueError("jwks_url must be https://HOST/PATH; http is allowed only on loopback")

    @property
    def is_local(self) -> bool:
        """Whether `jwks_url` is on loopback."""
        host = urlsplit(self.jwks_url).hostname
        return host is not None and Address(host, 0).is_loopback
