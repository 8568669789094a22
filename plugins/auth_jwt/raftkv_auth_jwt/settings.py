"""The settings in `[sign_in.jwt]`."""

from __future__ import annotations

from typing import Annotated, Literal
from urllib.parse import urlsplit

from msgspec import Meta, Struct

from raftkv_core.addresses import Address

__all__ = ["IssuerSettings", "JwtSettings", "Match", "check_url", "is_local"]

Algorithm = Literal["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"]
"""The supported algorithms, all asymmetric: anyone who read a shared secret on a node could forge tokens."""


class Match(Struct, forbid_unknown_fields=True, frozen=True):
    """Maps tokens that have all of these claims to a user. A list gives a claim several accepted values."""

    name: Annotated[str, Meta(min_length=1)]
    claims: Annotated[dict[str, str | bool | int | list[str | int] | dict[str, object]], Meta(min_length=1)]
    """The required claims. TOML parses an unquoted dotted path as a table, allowed here only for a helpful error."""


class IssuerSettings(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """How to verify one issuer's tokens and map them to users."""

    issuer: Annotated[str, Meta(description="the exact `iss` of the tokens")] = ""
    audience: Annotated[str, Meta(description="a value that a token's `aud` must have")] = ""
    algorithms: Annotated[
        tuple[Algorithm, ...], Meta(description="the signatures that are accepted", min_length=1)
    ] = ("RS256",)
    match: Annotated[
        tuple[Match, ...],
        Meta(description="each with a user's `name` and the required `claims`; the first match wins"),
    ] = ()
    claim: Annotated[str, Meta(description="the claim that is looked up in `names`", min_length=1)] = "sub"
    names: Annotated[
        dict[str, str], Meta(description="after match: each accepted value of that claim, with its user in RaftKV")
    ] = {}
    person_claim: Annotated[str, Meta(description="the claim that identifies the person in the audit log")] = "sub"
    exchange_s: Annotated[
        int, Meta(description="seconds by which a token from an exchange outlives the JWT; 0: none", ge=0, le=604_800)
    ] = 0
    keys_file: Annotated[str, Meta(description="the issuer's public keys, as JWKS or PEM; empty: fetch them")] = ""
    jwks_url: Annotated[
        str, Meta(description="address of the issuer's JWKS; empty: find it through OIDC discovery")
    ] = ""
    jwks_ca_file: Annotated[str, Meta(description="CA (PEM) to trust for the fetch; empty: the system's")] = ""
    jwks_token_file: Annotated[str, Meta(description="file with a bearer token that the fetch requires")] = ""
    refresh_s: Annotated[float, Meta(description="seconds between two fetches", ge=1, le=86_400)] = 300.0

    def check(self) -> None:
        """Raise ValueError if a JWT issuer's settings are incomplete or contradictory."""
        if not (self.issuer and self.audience and (self.names or self.match)):
            raise ValueError("each JWT issuer needs the settings `issuer`, `audience`, and `names` or `match`")
        # TOML parses an unquoted dotted key as a nested table.
        if any(isinstance(value, dict) for rule in self.match for value in rule.claims.values()):
            raise ValueError('write the path of a nested claim in quotes, as in "realm_access.roles" = ["ops"]')
        if self.keys_file and self.jwks_url:
            raise ValueError("keys_file and jwks_url are both set; remove one")
        if self.jwks_url:
            check_url(self.jwks_url, "jwks_url")
        elif not self.keys_file:
            # The keys will be found through OIDC discovery, at the issuer's own URL.
            check_url(self.issuer, "without keys_file or jwks_url, issuer")


class JwtSettings(IssuerSettings, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """How to verify the tokens of one or more issuers and map them to users."""

    issuers: Annotated[
        tuple[IssuerSettings, ...], Meta(description="further issuers, each with options of its own like those above")
    ] = ()

    def __post_init__(self) -> None:
        for each in self.all_issuers:
            each.check()
        if len({each.issuer for each in self.all_issuers}) < len(self.all_issuers):
            raise ValueError("a JWT issuer is listed twice; merge its two tables in [sign_in.jwt]")

    @property
    def all_issuers(self) -> tuple[IssuerSettings, ...]:
        unset = IssuerSettings()
        is_one = any(getattr(self, each) != getattr(unset, each) for each in unset.__struct_fields__)
        return (self, *self.issuers) if is_one or not self.issuers else self.issuers


def check_url(text: str, what: str) -> None:
    """Raise ValueError unless the URL is safe for fetching keys: HTTPS or loopback, with no password."""
    url = urlsplit(text)
    if "@" in url.netloc:
        raise ValueError(f"{what} must not contain a password; use jwks_token_file")

    is_safe = url.scheme == "https" or (url.scheme == "http" and is_local(text))
    if not is_safe or not url.hostname or url.port == 0:
        raise ValueError(f"{what} must be https://HOST/PATH; http is allowed only on loopback")


def is_local(url: str) -> bool:
    host = urlsplit(url).hostname
    return host is not None and Address(host, 0).is_loopback
