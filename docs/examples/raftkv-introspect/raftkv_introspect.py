"""A sign-in that asks an OAuth server about opaque tokens (RFC 7662)."""

import asyncio
import json
from urllib.parse import urlencode
from urllib.request import urlopen

from msgspec import Struct

from raftkv_core import Register, SignedIn, SignIn, SignInPlugin, hookimpl


class Settings(Struct, forbid_unknown_fields=True):
    url: str


class Introspect(SignIn):
    def __init__(self, settings: Settings) -> None:
        self.url = settings.url

    async def identify(self, credential: bytes) -> SignedIn | None:
        return await asyncio.to_thread(self.ask, credential)

    def ask(self, token: bytes) -> SignedIn | None:
        with urlopen(self.url, urlencode({"token": token}).encode(), timeout=4) as response:
            facts = json.load(response)
        if not facts["active"]:
            return None
        return SignedIn(facts["client_id"], facts["exp"], person=facts.get("username", ""))


@hookimpl
def raftkv_register_sign_in(register: Register) -> None:
    register(SignInPlugin("introspect", "raftkv_introspect:Introspect", Settings))
