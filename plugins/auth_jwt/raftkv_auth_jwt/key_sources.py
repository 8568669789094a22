"""Loads an issuer's public keys from a file or URL. The calls block, so workers run them in a thread."""

from __future__ import annotations

import http.client
import json
import ssl
import urllib.request
from pathlib import Path
from typing import Final
from urllib.error import HTTPError

from raftkv_auth_jwt.public_keys import RSA_BITS_MIN, Key, parse_keys
from raftkv_auth_jwt.settings import IssuerSettings, check_url, is_local
from raftkv_core import ConfigError, __version__
from raftkv_core.authorities import client_context
from raftkv_core.config import mask_secrets, read_tokens

__all__ = ["FETCH_TIMEOUT_S", "check_files", "no_keys", "read_keys"]

FETCH_TIMEOUT_S: Final = 10.0
JWKS_BYTES_MAX: Final = 1 << 20


def read_keys(settings: IssuerSettings) -> list[Key]:
    """Load a JWT issuer's usable public keys from a file or URL; the result may be empty. Raises ConfigError."""
    try:
        if settings.keys_file:
            data = Path(settings.keys_file).read_bytes()
        else:
            jwks_url = settings.jwks_url or _discover_jwks_url(settings)
            data = _fetch(settings, jwks_url)
        return parse_keys(data, settings.algorithms)
    except http.client.InvalidURL:
        # This error quotes the URL's query, which may be a credential.
        raise ConfigError(f"{_source(settings)} cannot be read: remove spaces and control characters") from None
    except (OSError, ValueError, http.client.HTTPException) as error:
        if isinstance(error, HTTPError):
            # An HTTPError holds the open response.
            error.close()
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"{_source(settings)} cannot be read: {reason}") from None


def no_keys(settings: IssuerSettings) -> ConfigError:
    return ConfigError(
        f"{_source(settings)} has no public key for {', '.join(settings.algorithms)}; set algorithms to those of the "
        f"issuer. RSA keys need {RSA_BITS_MIN} bits"
    )


def check_files(settings: IssuerSettings) -> None:
    """Raise ConfigError if a configured file is unusable. The issuer is not contacted: it may be down at startup."""
    if settings.keys_file and not read_keys(settings):
        raise no_keys(settings)
    if settings.jwks_ca_file:
        _context(settings)
    _headers(settings)


def _source(settings: IssuerSettings) -> str:
    """Describe where the keys come from, without the credential that a URL may contain."""
    if settings.keys_file:
        return f"keys_file {settings.keys_file}"
    if settings.jwks_url:
        return f"jwks_url {mask_secrets(settings.jwks_url)}"

    # An issuer's path is in every token, and often has the long id that tells two tenants apart.
    issuer = mask_secrets(settings.issuer) if "?" in settings.issuer else settings.issuer
    return f"the JWKS of {issuer}"


def _discover_jwks_url(settings: IssuerSettings) -> str:
    """Find the issuer's JWKS URL by OIDC discovery. Raises ValueError."""
    match json.loads(_fetch(settings, settings.issuer.rstrip("/") + "/.well-known/openid-configuration")):
        case {"issuer": settings.issuer, "jwks_uri": str(url)}:
            if not (url.startswith("https:") or is_local(settings.issuer)):
                raise ValueError("the jwks_uri in the OIDC discovery document is not an https URL")
            check_url(url, "its jwks_uri")
            return url
    raise ValueError("OIDC discovery gave another issuer or no jwks_uri; correct `issuer`, or set jwks_url")


def _fetch(settings: IssuerSettings, url: str) -> bytes:
    """GET a URL without following redirects, which could drop HTTPS or leak the bearer token."""
    opener = urllib.request.OpenerDirector()
    opener.add_handler(urllib.request.ProxyHandler({} if is_local(url) else None))
    opener.add_handler(urllib.request.HTTPHandler())
    opener.add_handler(urllib.request.HTTPSHandler(context=_context(settings)))
    opener.add_handler(urllib.request.HTTPErrorProcessor())
    opener.add_handler(urllib.request.HTTPDefaultErrorHandler())
    # Some firewalls block urllib's default User-Agent.
    headers = {"User-Agent": f"raftkv/{__version__}", **_headers(settings)}
    request = urllib.request.Request(url, headers=headers)  # noqa: S310 - checked scheme
    with opener.open(request, timeout=FETCH_TIMEOUT_S) as answer:
        data: bytes = answer.read(JWKS_BYTES_MAX + 1)

    if len(data) > JWKS_BYTES_MAX:
        raise ValueError(f"the issuer's response has more than {JWKS_BYTES_MAX} bytes")
    return data


def _context(settings: IssuerSettings) -> ssl.SSLContext:
    try:
        return client_context(settings.jwks_ca_file)
    except OSError as error:
        raise ConfigError(f"jwks_ca_file {settings.jwks_ca_file} is not a file of certificates: {error}") from None


def _headers(settings: IssuerSettings) -> dict[str, str]:
    """Return the Authorization header for key fetches, rereading the token because Kubernetes rotates it."""
    if not settings.jwks_token_file:
        return {}
    return {"Authorization": f"Bearer {read_tokens(Path(settings.jwks_token_file))[0].decode('latin-1')}"}
