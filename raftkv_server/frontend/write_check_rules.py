"""A worker's cache of the rules that write checks (plugins that validate writes) keep in the store.

A worker trusts its copy for `TRUST_S` from the start of the linearizable read that fetched the copy, and a change of
a rule is acknowledged only `TRUST_S` after the change was applied. So every worker of every node enforces a rule once
its change has returned, and no put has to read first. Puts renew the copy before it expires; an idle worker reads
nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Final

from raftkv_core.errors import PluginError, RequestError
from raftkv_core.interfaces.extensions import WriteCheck
from raftkv_core.interfaces.transport import Finding, Record, Store
from raftkv_server._util.pause_detector import boottime
from raftkv_server.reads.store import QUICK_ROWS

__all__ = ["CheckRules"]

TRUST_S: Final = 2.0
"""How long cached rules stay valid.

Each refresh forces an early storage commit, so a shorter time would slow all puts.
"""
RENEW_AFTER: Final = 0.9
"""The fraction of `TRUST_S` after which a put starts a refresh."""
DRIFT: Final = 1.05
"""Safety factor on the wait for other workers' caches to expire, as their clocks may run at different rates."""
_PAGE_KEYS: Final = 1_000
_NO_KEY: Final = b"\xff" * (1 << 16)
"""A prefix that is longer than any key."""

_logger = logging.getLogger("raftkv.transport")


class CheckRules:
    """Caches the stored rules of a worker's write-check plugins, and the key prefixes that they cover."""

    def __init__(self, store: Store, checks: Mapping[str, WriteCheck]) -> None:
        """Create an empty cache for the rules that the validation plugins `checks` keep in `store`.

        Raises PluginError if a plugin declares invalid key prefixes.
        """
        self._store = store
        self._checks = checks
        self._known: dict[str, list[tuple[bytes, int]]] = {}
        """The key and revision of each rule, by plugin name."""
        self.keys = {name: _prefixes_of(name, check) for name, check in checks.items()}
        """The key prefixes that each plugin validates."""
        self.broken: set[str] = set()
        """The plugins that failed to load their rules."""
        self._poll_timer: asyncio.TimerHandle | None = None
        self._reading: asyncio.Task[None] | None = None
        self._read_at = -inf if any(check.rules_prefix for check in checks.values()) else inf
        self.renew_at = self._read_at
        """From this boot time on, a put must call `renew` first."""
        self.prefixes = self._shortest_prefixes()
        """The prefixes of all checked keys and rules: sorted, never empty, and none a prefix of another."""

    async def renew(self, now: float, timeout_s: float) -> None:
        """Refresh the cached rules for a put that arrived at `now`, waiting only if they have expired.

        Raises RequestError or asyncio.TimeoutError.
        """
        if now >= self.renew_at:
            self._begin_reading()
            while self._read_at < now - TRUST_S:
                await asyncio.wait_for(asyncio.shield(self._begin_reading()), now + timeout_s - boottime())

    async def spread(self) -> None:
        """Wait until every worker's cached rules have expired, so that a rule change is in effect everywhere."""
        await asyncio.sleep(TRUST_S * DRIFT)

    def close(self) -> None:
        for work in (self._reading, self._poll_timer):
            if work is not None:
                work.cancel()

    def _begin_reading(self) -> asyncio.Task[None]:
        if self._reading is None or self._reading.done():
            self.renew_at = self._read_at + TRUST_S
            self._reading = asyncio.ensure_future(self._read())
            self._reading.add_done_callback(self._after_reading)
        return self._reading

    def _after_reading(self, task: asyncio.Task[None]) -> None:
        """After a reload of the rules, schedule another if a write-validation plugin could not load its rules.

        An idle worker would otherwise not notice that the rules were corrected, and the alert would stay.
        """
        if self._poll_timer is not None:
            self._poll_timer.cancel()
        if not task.cancelled():
            task.exception()  # a later put gets the error
            if self.broken:
                self._poll_timer = task.get_loop().call_later(TRUST_S, self._begin_reading)

    async def _read(self) -> None:
        """Reload each plugin's rules if their keys or revisions have changed, and renew the cache's validity."""
        began = boottime()
        for name, check in self._checks.items():
            prefix = check.rules_prefix
            if not prefix or _versions(await self._rows(prefix, keys_only=True)) == self._known.get(name):
                continue
            rows = await self._rows(prefix, keys_only=False)
            self._use(name, check, {key[len(prefix) :]: record.value for key, record in rows})
            self._known[name] = _versions(rows)
            self.prefixes = self._shortest_prefixes()
            await self._report_findings(name, prefix.decode(errors="backslashreplace"))

        self._read_at = began
        self.renew_at = began + TRUST_S * RENEW_AFTER

    def _use(self, name: str, check: WriteCheck, rules: Mapping[bytes, bytes]) -> None:
        """Give a plugin its rules. If it fails, mark it as broken, and work out which keys to refuse meanwhile."""
        try:
            check.use_rules(rules)
            self.keys[name] = _prefixes_of(name, check)
            self.broken.discard(name)
        except Exception:
            _logger.exception("write check %r cannot load its rules", name)
            self.broken.add(name)
            guarded = {*self.keys[name]}
            for each in rules:  # a new worker has no earlier valid rules, and must still know which keys to refuse
                with suppress(Exception):  # logged above
                    check.use_rules({each: rules[each]})
                    guarded.update(_prefixes_of(name, check))
            self.keys[name] = tuple(guarded)

    async def _report_findings(self, name: str, folder: str) -> None:
        summary = f"the write check {name} cannot load its rules, so it refuses all writes of its keys"
        remedy = f"Correct or delete the wrong rule under {folder!r}; the node's log has the cause"
        findings = [Finding("check_rules", "critical", summary, remedy)] if name in self.broken else []
        with suppress(RequestError):  # the node is down, and forgets its findings anyway
            await self._store.tell_findings(f"write_check.{name}", findings)

    async def _rows(self, prefix: bytes, *, keys_only: bool) -> list[tuple[bytes, Record]]:
        """Return all rows under a rules prefix, from one revision."""
        end = prefix[:-1] + b"0"  # the byte after the slash
        page = await self._store.range(prefix, end, limit=QUICK_ROWS, keys_only=keys_only)  # needs no thread
        rows = [*page.rows]
        revision = page.info.revision
        while page.more:
            start = rows[-1][0] + b"\x00"
            page = await self._store.range(start, end, limit=_PAGE_KEYS, keys_only=keys_only, revision=revision)
            rows += page.rows
        return rows

    def _shortest_prefixes(self) -> list[bytes]:
        """Return the prefixes of all checked keys and rules, sorted, without those that a shorter one covers."""
        found = [
            each for name, check in self._checks.items() for each in (*self.keys[name], check.rules_prefix or _NO_KEY)
        ]
        shortest: list[bytes] = []
        for prefix in sorted(found):
            if not (shortest and prefix.startswith(shortest[-1])):
                shortest.append(prefix)
        return shortest


def _prefixes_of(name: str, check: WriteCheck) -> tuple[bytes, ...]:
    if type(check.prefixes) is not tuple or not {bytes}.issuperset(map(type, check.prefixes)):
        raise PluginError(f'write_check {name!r}: prefixes must be a tuple of bytes, such as (b"flags/",)')
    if check.rules_prefix[-1:] not in (b"", b"/"):
        raise PluginError(f"write_check {name!r}: rules_prefix must be bytes that end with a slash")
    return check.prefixes


def _versions(rows: list[tuple[bytes, Record]]) -> list[tuple[bytes, int]]:
    return [(key, record.mod_revision) for key, record in rows]
