"""Registers the `jwt` authentication plugin. This module must import without the optional PyJWT."""

from __future__ import annotations

from typing import Final

from raftkv_auth_jwt.settings import JwtSettings
from raftkv_core import Register, SignInPlugin, hookimpl

__all__ = ["JWT", "raftkv_register_sign_in"]


def _check(settings: JwtSettings) -> None:
    from raftkv_auth_jwt.key_sources import check_files  # noqa: PLC0415 - needs PyJWT

    for issuer in settings.all_issuers:
        check_files(issuer)


JWT: Final = SignInPlugin(
    "jwt",
    "raftkv_auth_jwt.sign_in:JwtSignIn",
    JwtSettings,
    summary="tokens of an OIDC issuer, a Kubernetes service account or a CI job",
    requires={"jwt": "pyjwt>=2.10.1"},
    check=_check,
)


@hookimpl
def raftkv_register_sign_in(register: Register) -> None:
    register(JWT)
