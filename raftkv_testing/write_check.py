"""The contract of write checks as a test suite. It runs a check as a worker does, on a store in memory.

from raftkv_testing.write_check import WriteCheckContract

class TestMine(WriteCheckContract):
    plugin = MINE                                  # the WriteCheckPlugin that is registered
    accepted = [(b"flags/a", b"on")]
    refused = [(b"flags/a", b"maybe")]
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import ClassVar, Final

from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.errors import RequestError
from raftkv_core.hookspecs import WriteCheckPlugin
from raftkv_core.interfaces.extensions import WriteCheck
from raftkv_core.interfaces.transport import Store
from raftkv_core.limits import VALUE_BYTES_MAX
from raftkv_server.frontend.write_checks import WriteChecks
from raftkv_testing.extension_kit import ExtensionKit
from raftkv_testing.in_memory_store import MachineStore

__all__ = ["WriteCheckContract"]

_ODD_VALUES: Final = (b"", b"\xff\x00", b'"\\ud800"', b"1e999", b"[" * VALUE_BYTES_MAX)


class _CheckedStore(MachineStore):
    def __init__(self, name: str, make_check: Callable[[Store], WriteCheck], timeout_s: float) -> None:
        super().__init__()
        self.facts["write_checks"] = {name: ""}
        self.check = make_check(self)
        self.checks = WriteChecks(self, self.propose, {name: self.check}, self.recall, timeout_s=timeout_s)
        self.propose = self.checks.propose  # type: ignore[method-assign]  # as in a worker's store


class WriteCheckContract(ExtensionKit):
    """The contract tests for a write validation plugin.

    Set `plugin`, `accepted` and `refused`; if the check has them, also `settings` and `rules`.
    """

    plugin: ClassVar[WriteCheckPlugin]
    accepted: Sequence[tuple[bytes, bytes]]
    """Keys and values that the check inspects and accepts, when written by an anonymous admin."""
    refused: Sequence[tuple[bytes, bytes]]
    rules: Mapping[bytes, bytes] = {}
    """The stored rules, keyed by the part of their key after the check's `rules_prefix`."""
    refused_deletes: Sequence[bytes] = ()
    """Keys whose delete `check_delete` refuses."""

    def test_each_put_gets_its_own_verdict(self) -> None:
        """Each example put is accepted or rejected as declared, even when sent concurrently and repeatedly."""
        assert self.accepted, "`accepted` needs an example"
        assert self.refused, "`refused` needs an example"
        expected = [*((each, "") for each in self.accepted), *((each, "check_refused") for each in self.refused)] * 3
        codes = self._codes([commands.put(*put) for put, _code in expected])
        for (put, wanted), code in zip(expected, codes, strict=True):
            assert code == wanted, f"{put!r} gets {code or 'accepted'}"

    def test_any_bytes_get_a_verdict(self) -> None:
        """`check` returns a reason for a value that it cannot read; an exception would tell the client nothing."""
        keys = sorted({key for key, _value in (*self.accepted, *self.refused)})
        puts = [(key, value) for key in keys for value in _ODD_VALUES]
        for (key, value), code in zip(puts, self._codes([commands.put(*put) for put in puts]), strict=True):
            assert code in ("", "check_refused"), f"the check fails for {key!r} with the value {value[:20]!r}"

    def test_a_range_does_not_get_past_a_refused_delete(self) -> None:
        """A range delete that covers a protected key is rejected, even if it starts earlier or is unbounded."""
        for key in self.refused_deletes:
            deletes = [commands.delete(key), commands.delete(key, key + b"\xff"), commands.delete(b"\0", b"")]
            assert self._codes(deletes) == ["check_refused"] * 3, f"a delete of {key!r} passes"

    def test_a_bad_rule_leaves_no_trace(self) -> None:
        """Once an admin has corrected the rules, the check gives the same verdicts as before."""

        async def scenario() -> None:
            make, settings = self.load()
            check = make(MachineStore(), settings)
            for value in _ODD_VALUES if check.rules_prefix else ():
                with suppress(Exception):  # the worker then refuses the check's keys
                    check.use_rules(dict.fromkeys((*self.rules, b"\xff odd"), value))
                check.use_rules(dict(self.rules))
                for put in (*self.accepted, *self.refused):
                    is_seen = put[0].startswith((*check.prefixes, check.rules_prefix))
                    is_refused = is_seen and bool(await check.check("", *put))
                    assert is_refused == (put in self.refused), f"after a bad rule, {put!r} gets a different result"

            await check.close()

        self.run(scenario())

    @asynccontextmanager
    async def checked_store(self) -> AsyncIterator[Store]:
        """Yield a store whose `propose` runs the check, also for tests of your own. `close` must end all tasks."""
        make, settings = self.load()
        store = _CheckedStore(self.plugin.name, lambda store: make(store, settings), self.deadline_s)
        for name, rule in self.rules.items():
            store.put(store.check.rules_prefix + name, rule)
        try:
            yield store
        finally:
            await store.checks.close()
        await self.cancel([])

    def _codes(self, proposed: Sequence[bytes]) -> list[str]:
        """Propose commands at the same time, and return the error code of each; "" if it was applied."""
        codes: list[str] = []

        async def code_of(store: Store, command: bytes) -> str:
            try:
                assert (await store.propose(command)).status == Status.OK
            except RequestError as error:
                return error.code
            return ""

        async def scenario() -> None:
            async with self.checked_store() as store:
                codes.extend(await asyncio.gather(*(code_of(store, command) for command in proposed)))

        self.run(scenario())
        return codes
