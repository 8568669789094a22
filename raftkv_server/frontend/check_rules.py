"""Keeps the rules that write checks have in the store up to date in one worker.

A worker trusts its copy for `TRUST_S` from the start of the linearizable read that made it, and a put of a rule is
acknowledged only that long after it was applied. So every worker of every node judges by a rule once its put has
returned, and no put has to read first. Puts renew the copy in time; an idle worker reads nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from math import inf
from typing import Final

from raftkv_core.errors import PluginError, Refused
from raftkv_core.interfaces.extensions import WriteCheck
from raftkv_core.interfaces.transport import Record, Store
from raftkv_server._util.pause_detector import boottime
from raftkv_server.reads.store import QUICK_ROWS

__all__ = ["CheckRules"]

TRUST_S: Final = 2.0
"""Each read hurries a storage commit; with a shorter time, those would slow all puts."""
RENEW_AFTER: Final = 0.9
"""The share of that time after which a put starts the next read."""
DRIFT: Final = 1.05
"""Allows for clocks that run at different rates."""
_PAGE_KEYS: Final = 1_000
_NO_KEY: Final = b"\xff" * (1 << 16)
"""A prefix that is longer than any key."""

_logger = logging.getLogger("raftkv.transport")


class CheckRules:
    """The rules of all checks of a worker, and the keys that follow from them."""

    def __init__(self, store: Store, checks: Mapping[str, WriteCheck]) -> None:
        """Raises PluginError for a check with unusable prefixes."""
        self._store = store
        self._checks = checks
        self._known: dict[str, list[tuple[bytes, int]]] = {}
        """Key and revision of each rule, by the name of its check."""
        self._reading: asyncio.Task[None] | None = None
        self._read_at = -inf if any(check.rules_prefix for check in checks.values()) else inf
        self.renew_at = self._read_at
        """From this boot time on, a put must call `renew` first."""
        self.prefixes = self._shortest_prefixes()
        """Of all checked keys and rules: sorted, not empty, and none begins with another."""

    async def renew(self, now: float, timeout_s: float) -> None:
        """Make the rules fit for a put that came at `now`. Waits only if they have run out."""
        if now >= self.renew_at:
            self._begin_reading()
            await self.read_since(now - TRUST_S, timeout_s)

    async def read_since(self, moment: float, timeout_s: float) -> None:
        """Wait for the rules as they were at a boot time, or later. Raises RequestError or asyncio.TimeoutError."""
        deadline = boottime() + timeout_s
        while self._read_at < moment:
            await asyncio.wait_for(asyncio.shield(self._begin_reading()), deadline - boottime())

    async def spread(self) -> None:
        """Wait until no worker trusts a copy from before now."""
        await asyncio.sleep(TRUST_S * DRIFT)

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()

    def _begin_reading(self) -> asyncio.Task[None]:
        if self._reading is None or self._reading.done():
            self.renew_at = self._read_at + TRUST_S
            self._reading = asyncio.ensure_future(self._read())
            self._reading.add_done_callback(lambda task: task.cancelled() or task.exception())  # a later put meets it
        return self._reading

    async def _read(self) -> None:
        began = boottime()
        for name, check in self._checks.items():
            prefix = check.rules_prefix
            if not prefix or _versions(await self._rows(prefix, keys_only=True)) == self._known.get(name):
                continue
            rows = await self._rows(prefix, keys_only=False)
            try:
                check.use_rules({key[len(prefix) :]: record.value for key, record in rows})
                self.prefixes = self._shortest_prefixes()
            except Exception:
                _logger.exception("the check %r cannot use its rules", name)
                message = f"the check {name!r} cannot use its rules, so nothing was written; see the node's log"
                raise Refused(message, code="check_failed") from None
            self._known[name] = _versions(rows)
        self._read_at, self.renew_at = began, began + TRUST_S * RENEW_AFTER

    async def _rows(self, prefix: bytes, *, keys_only: bool) -> list[tuple[bytes, Record]]:
        end = prefix[:-1] + b"0"  # the byte after the slash
        page = await self._store.range(prefix, end, limit=QUICK_ROWS, keys_only=keys_only)  # needs no thread
        rows, revision = [*page.rows], page.info.revision
        while page.more:
            start = rows[-1][0] + b"\x00"
            page = await self._store.range(start, end, limit=_PAGE_KEYS, keys_only=keys_only, revision=revision)
            rows += page.rows
        return rows

    def _shortest_prefixes(self) -> list[bytes]:
        found = []
        for name, check in self._checks.items():
            if type(check.prefixes) is not tuple or not {bytes}.issuperset(map(type, check.prefixes)):
                raise PluginError(f'write_check {name!r}: prefixes must be a tuple of bytes, such as (b"flags/",)')
            if check.rules_prefix[-1:] not in (b"", b"/"):
                raise PluginError(f"write_check {name!r}: rules_prefix must be bytes that end with a slash")
            found += [*check.prefixes, check.rules_prefix or _NO_KEY]
        shortest: list[bytes] = []
        for prefix in sorted(found):
            if not (shortest and prefix.startswith(shortest[-1])):
                shortest.append(prefix)
        return shortest


def _versions(rows: list[tuple[bytes, Record]]) -> list[tuple[bytes, int]]:
    return [(key, record.mod_revision) for key, record in rows]
