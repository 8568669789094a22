"""A write check: the values under `ports/` must be numbers."""

from raftkv_core import Register, WriteCheck, WriteCheckPlugin, hookimpl


class Ports(WriteCheck):
    prefixes = (b"ports/",)

    async def check(self, _caller: str, _key: bytes, value: bytes, /) -> str:
        return "" if value.isdigit() else "a port must be a number"


@hookimpl
def raftkv_register_write_check(register: Register) -> None:
    register(WriteCheckPlugin("ports", load="ports:Ports"))
