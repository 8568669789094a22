"""A write check: while the key `freeze/PREFIX` exists, nobody changes the keys under PREFIX. Its value says why."""

from collections.abc import Mapping

from raftkv_core import Register, WriteCheck, WriteCheckPlugin, hookimpl


class Freeze(WriteCheck):
    prefixes: tuple[bytes, ...] = ()
    rules_prefix = b"freeze/"
    shows_rules = True

    def use_rules(self, rules: Mapping[bytes, bytes]) -> None:
        self.reasons, self.prefixes = rules, tuple(rules)

    async def check(self, caller: str, key: bytes, _value: bytes, /) -> str:
        return "" if key.startswith(self.rules_prefix) else await self.check_delete(caller, key, key + b"\0")

    async def check_delete(self, _caller: str, start: bytes, end: bytes | None, /) -> str:
        for prefix, reason in self.reasons.items():
            if start.startswith(prefix) or (start < prefix and (end is None or prefix < end)):
                return (prefix + b" is frozen: " + reason).decode(errors="replace")
        return ""


@hookimpl
def raftkv_register_write_check(register: Register) -> None:
    register(WriteCheckPlugin("freeze", "raftkv_freeze:Freeze", rules_prefix=Freeze.rules_prefix))
