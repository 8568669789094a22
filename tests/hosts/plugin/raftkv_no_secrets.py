"""A write check: private keys stay out of `config/`, unless the user `vault` writes them."""

from raftkv_core import Register, WriteCheck, WriteCheckPlugin, hookimpl


class NoSecrets(WriteCheck):
    prefixes = (b"config/",)

    async def check(self, caller: str, _key: bytes, value: bytes, /) -> str:
        if b"PRIVATE KEY" in value and caller != "vault":
            return "it contains a private key; put the path of its file instead"
        return ""


@hookimpl
def raftkv_register_write_check(register: Register) -> None:
    register(WriteCheckPlugin("no_secrets", "raftkv_no_secrets:NoSecrets"))
