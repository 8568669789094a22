"""Verifies a JWT, and maps one of its claims to a name. The settings fix algorithms and keys, never the token."""

from __future__ import annotations

from typing import Any, Final

import jwt

from raftkv_auth_jwt.key_cache import KeyCache
from raftkv_auth_jwt.settings import JwtSettings
from raftkv_core import InvalidRequest, SignedIn, SignIn

__all__ = ["JwtSignIn"]

CLOCK_SKEW_S: Final = 10
"""How far the issuer's clock may be ahead, for `nbf` and `iat`. `exp` is exact: RaftKV refuses an end in the past."""
SHOWN_MAX: Final = 200
"""Limit on the characters of a token's text in a refusal."""

_MALFORMED: Final = (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError)
"""PyJWT lets some errors of odd claims through, such as an `exp` that is a list."""


class JwtSignIn(SignIn):
    """Accepts the tokens of one issuer."""

    def __init__(self, settings: JwtSettings) -> None:
        self._settings = settings
        self._keys = KeyCache(settings)

    async def run(self) -> None:
        await self._keys.refresh()

    def identify(self, credential: bytes) -> SignedIn | None:
        settings = self._settings
        try:
            unverified = jwt.decode_complete(credential, options={"verify_signature": False})
        except _MALFORMED:
            return None
        if unverified["payload"].get("iss") != settings.issuer:
            return None
        claims = self._verify(credential, unverified["header"])
        value = claims.get(settings.claim)
        if not isinstance(value, str) or value not in settings.names:
            raise InvalidRequest(
                f"the token's {settings.claim}, {value!r:.{SHOWN_MAX}}, stands for no name; an admin lists it in "
                "sign_in.jwt.names"
            )
        return SignedIn(settings.names[value], int(claims["exp"]))

    def _verify(self, token: bytes, header: dict[str, Any]) -> dict[str, Any]:
        settings, algorithm = self._settings, header.get("alg")
        if algorithm not in settings.algorithms:
            raise InvalidRequest(f"the token must be signed with {' or '.join(settings.algorithms)}")
        for key in self._keys.find(header.get("kid")):
            try:
                return jwt.decode(
                    token,
                    key.public,
                    key.algorithms,
                    {"require": ["exp", "iss", "aud"]},
                    audience=settings.audience,
                    issuer=settings.issuer,
                    leeway=CLOCK_SKEW_S,
                )
            except (jwt.InvalidSignatureError, jwt.InvalidAlgorithmError):
                continue
            except jwt.ExpiredSignatureError:
                raise InvalidRequest("the token has expired; get a new one from its issuer") from None
            except jwt.InvalidAudienceError:
                raise InvalidRequest(f"the token's audience must be {settings.audience!r}") from None
            except _MALFORMED as error:
                raise InvalidRequest(f"the token is not valid: {error!s:.{SHOWN_MAX}}") from None
        raise InvalidRequest("the token is not signed by a key of its issuer")
