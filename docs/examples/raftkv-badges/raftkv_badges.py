"""A sign-in: accepts `NAME:END:SIGNATURE`, signed with HMAC by whoever has the secret."""

import hmac
from pathlib import Path

import msgspec

from raftkv_core import Register, SignedIn, SignIn, SignInPlugin, hookimpl


class Settings(msgspec.Struct, forbid_unknown_fields=True):
    secret_file: str


class Badges(SignIn):
    def __init__(self, settings: Settings) -> None:
        self.secret = Path(settings.secret_file).read_bytes().strip()

    def identify(self, credential: bytes) -> SignedIn | None:
        text, _, signature = credential.rpartition(b":")
        if not hmac.compare_digest(signature, hmac.new(self.secret, text, "sha256").hexdigest().encode()):
            return None
        name, end = text.decode().split(":")
        return SignedIn(name, int(end))


@hookimpl
def raftkv_register_sign_in(register: Register) -> None:
    register(SignInPlugin("badges", "raftkv_badges:Badges", Settings))
