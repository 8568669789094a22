"""The token format: `rkv_`, 256 random bits, and the expiry if there is one, as in `rkv_…_20300131T140500Z`.

The expiry recorded in the store is authoritative. The copy in the token's text is for people to read, and lets a
listener tell an expired token from a mistyped one after the store has deleted it. A token issued in exchange for an
external credential ends with the name of the person who got it, in hexadecimal. The stored hash covers that suffix
too.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
import time
from collections.abc import Iterable, Iterator
from typing import Final

from raftkv_server.auth.caller_permissions import Unauthorized

__all__ = [
    "TOKEN_PREFIX",
    "UNKNOWN_TOKEN",
    "derive_token",
    "derive_tokens",
    "digest_of",
    "is_current_exchange",
    "make_token",
    "person_in",
    "refusal_of",
]

TOKEN_PREFIX: Final = b"rkv_"
"""Lets secret scanners recognise a leaked token."""
TOKEN_BYTES: Final = 32
UNKNOWN_TOKEN: Final = "unknown token"  # noqa: S105 - an error message

_DATED: Final = re.compile(
    rb"rkv_[0-9a-f]{64}_((\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)Z)(?:_(?P<person>(?:[0-9a-f]{2})*))?"
)


def make_token(expires_s: int = 0) -> bytes:
    return TOKEN_PREFIX + secrets.token_hex(TOKEN_BYTES).encode() + (b"_" + _stamp(expires_s) if expires_s else b"")


def derive_token(credential: bytes, expires_s: int, person: str) -> bytes:
    """Derive the token for an external credential without a salt. Only old stores have such tokens."""
    secret = hmac.digest(credential, b"raftkv exchange", "sha256").hex().encode()
    return TOKEN_PREFIX + b"_".join((secret, _stamp(expires_s), person.encode().hex().encode()))


def derive_tokens(
    credential: bytes, created_s: int, expires_s: int, person: str, salts: Iterable[int]
) -> Iterator[bytes]:
    """Yield a credential's token for each salt. None of them can be computed from another."""
    key = hmac.digest(credential, b"raftkv exchange %d %d" % (created_s, expires_s), "sha256")
    tail = b"_%b_%b" % (_stamp(expires_s), person.encode().hex().encode())
    for salt in salts:
        yield TOKEN_PREFIX + hmac.digest(key, b"%d" % salt, "sha256").hex().encode() + tail


def is_current_exchange(token: bytes, now_s: float) -> bool:
    """Return whether the token's format marks it as exchanged for an external credential, and as unexpired."""
    dated = _DATED.fullmatch(token)
    return dated is not None and dated["person"] is not None and dated[1] > _stamp(now_s)


def person_in(token: bytes) -> str:
    dated = _DATED.fullmatch(token)
    return bytes.fromhex(dated["person"].decode()).decode(errors="replace") if dated and dated["person"] else ""


def digest_of(token: bytes) -> bytes:
    """Hash a token. Tokens are 256 random bits, so they need neither salt nor a slow hash."""
    return hashlib.sha256(token).digest()


def refusal_of(token: bytes, now_s: float) -> Unauthorized:
    """Build the error for an unknown or expired token."""
    dated = _DATED.fullmatch(token)
    if dated is None or dated[1] > _stamp(now_s):
        return Unauthorized(UNKNOWN_TOKEN)
    end = (b"%s-%s-%s %s:%s:%s" % dated.groups()[1:7]).decode()
    remedy = "an admin makes a new one with `raftkv token add`" if dated["person"] is None else "sign in again"
    return Unauthorized(f"the token expired at {end} UTC; {remedy}")


def _stamp(time_s: float) -> bytes:
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time_s)).encode()
