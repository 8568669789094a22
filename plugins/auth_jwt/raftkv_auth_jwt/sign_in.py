"""Verifies a JWT and maps its claims to a user. Only the settings, never the token, choose algorithms and keys."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import jwt

from raftkv_auth_jwt.key_cache import KeyCache
from raftkv_auth_jwt.settings import IssuerSettings, JwtSettings, Match
from raftkv_core import InvalidRequest, SignedIn, SignIn

__all__ = ["JwtSignIn"]

CLOCK_SKEW_S: Final = 10
"""How far the issuer's clock may be ahead, for `nbf` and `iat`.

There is no leeway for `exp`, which RaftKV itself checks.
"""
SHOWN_MAX: Final = 200
"""The maximum length of token content quoted in an error message."""

_MALFORMED: Final = (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError)
"""Exceptions that mean a malformed token. PyJWT leaks built-in errors for odd claims, such as a list as `exp`."""


class JwtSignIn(SignIn):
    """The JWT authentication plugin. It selects the verifier by the token's `iss` claim."""

    def __init__(self, settings: JwtSettings) -> None:
        self._issuers = {each.issuer: _Issuer(each) for each in settings.all_issuers}
        self.trusted_issuers = tuple(self._issuers)
        self._refreshing: dict[str, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Keep all issuers' keys refreshed, and raise the first failure.

        The other issuers keep refreshing until the calling task ends. Calling this again restarts the failed ones.
        """
        caller = asyncio.current_task()
        assert caller is not None
        caller.remove_done_callback(self._stop)
        caller.add_done_callback(self._stop)
        for name in self._issuers.keys() - self._refreshing.keys():
            self._refreshing[name] = asyncio.ensure_future(self._issuers[name].keys.refresh())
        await asyncio.wait(self._refreshing.values(), return_when=asyncio.FIRST_COMPLETED)
        failed = [self._refreshing.pop(name) for name, task in [*self._refreshing.items()] if task.done()]
        await asyncio.gather(*failed)

    def _stop(self, _caller: object) -> None:
        while self._refreshing:
            self._refreshing.popitem()[1].cancel()

    def identify(self, credential: bytes) -> SignedIn | None:
        """Verify a JWT with the issuer that it names. Return None if it is not a JWT of a configured issuer."""
        try:
            unverified = jwt.decode_complete(credential, options={"verify_signature": False})
        except _MALFORMED:
            return None

        claimed_issuer = unverified["payload"].get("iss")
        if not isinstance(claimed_issuer, str):
            return None
        if claimed_issuer in self._issuers:
            return self._issuers[claimed_issuer].identify(credential, unverified["header"])

        for issuer in self._issuers:
            differs_only_by_trailing_slash = issuer.rstrip("/") == claimed_issuer.rstrip("/")
            if differs_only_by_trailing_slash:
                raise InvalidRequest(
                    f"the token's iss is {claimed_issuer!r:.{SHOWN_MAX}}, not {issuer!r}; an admin corrects issuer "
                    "in [sign_in.jwt]"
                )

        return None


class _Issuer:
    def __init__(self, settings: IssuerSettings) -> None:
        self._settings = settings
        self.keys = KeyCache(settings)
        short = (Match(name, {settings.claim: value}) for value, name in settings.names.items())
        self._rules = [*settings.match, *short]

    def identify(self, token: bytes, header: dict[str, Any]) -> SignedIn:
        """Verify a JWT and sign in the user of the first rule that its claims match. Raises InvalidRequest."""
        settings = self._settings
        claims = self._verify(token, header)
        unverified_email = None
        if claims.get("email_verified") in (False, "false"):
            # The address may belong to somebody else, so no rule may match it.
            unverified_email = claims.pop("email", None)

        for rule in self._rules:
            if _satisfies(claims, rule):
                person = _find_claim(claims, settings.person_claim) or claims.get("sub", "")
                return SignedIn(
                    rule.name,
                    claims["exp"],
                    person=str(person),
                    exchange_s=settings.exchange_s,
                    issuer=settings.issuer,
                )
        raise self._no_match_error(claims, had_unverified_email=bool(unverified_email))

    def _no_match_error(self, claims: dict[str, Any], *, had_unverified_email: bool) -> InvalidRequest:
        """Return the error for a valid token that no rule maps to a user. It quotes the claims that the rules use."""
        used_claims = sorted({claim for rule in self._rules for claim in rule.claims})
        if had_unverified_email and "email" in used_claims:
            return InvalidRequest("the token's email is not verified; verify the address with its issuer")

        quoted = " with ".join(f"{claim}, {_find_claim(claims, claim)!r:.{SHOWN_MAX}}," for claim in used_claims)
        setting = "match" if self._settings.match else "names"
        return InvalidRequest(f"the token's {quoted} maps to no user; an admin lists it in sign_in.jwt.{setting}")

    def _verify(self, token: bytes, header: dict[str, Any]) -> dict[str, Any]:
        """Check a token's signature, issuer and audience, and return its claims.

        Raises InvalidRequest, or Unavailable if the token's key may be one that this node has yet to fetch.
        """
        settings = self._settings
        algorithm = header.get("alg")
        if algorithm not in settings.algorithms:
            raise InvalidRequest(f"the token must be signed with {' or '.join(settings.algorithms)}")

        for key in self.keys.find(header.get("kid")):
            if algorithm not in key.by_algorithm:
                continue
            try:
                claims = jwt.decode(
                    token,
                    key.by_algorithm[algorithm],
                    [algorithm],
                    # RaftKV checks the expiry itself, because a token from an exchange may outlive the JWT.
                    {"require": ["exp", "iss", "aud"], "verify_exp": False},
                    audience=settings.audience,
                    issuer=settings.issuer,
                    leeway=CLOCK_SKEW_S,
                )
                return {**claims, "exp": int(claims["exp"])}
            except jwt.InvalidSignatureError:
                # Another of the issuer's keys may have signed the token.
                continue
            except jwt.InvalidAudienceError:
                raise InvalidRequest(f"the token's audience must be {settings.audience!r}") from None
            except _MALFORMED as error:
                raise InvalidRequest(f"the token is not valid: {error!s:.{SHOWN_MAX}}") from None

        self.keys.check_for_rotation()
        raise InvalidRequest("the token is not signed by a key of its issuer")


def _satisfies(claims: dict[str, Any], rule: Match) -> bool:
    """Return whether each claim that a rule requires has at least one of the rule's accepted values."""
    return all(_values(_find_claim(claims, path)) & _values(accepted) for path, accepted in rule.claims.items())


def _find_claim(claims: dict[str, Any], path: str) -> object:
    """Return the claim at a path with dots, or None. A name may have dots too, as in `kubernetes.io.namespace`."""
    if path in claims:
        return claims[path]
    outer = [name for name in claims if path.startswith(f"{name}.") and isinstance(claims[name], dict)]
    name = max(outer, key=len, default=None)
    return None if name is None else _find_claim(claims[name], path[len(name) + 1 :])


def _values(claim: object) -> set[str]:
    """Normalize a claim to a set of strings, since GitHub and GitLab send values such as "false" and "74"."""
    members = claim if isinstance(claim, list) else [claim]
    return {each if isinstance(each, str) else str(each).lower() for each in members if isinstance(each, str | int)}
