"""Counts one user's traffic in one worker, by key prefix, in bounded memory."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from raftkv_server.rates.messages import Use, add_counts

__all__ = ["UsageCounters"]

PREFIXES_MAX: Final = 16
"""Maximum two-segment prefixes per report.

Further keys count under their first segment; after as many more, under "".
"""
SAMPLE_INTERVAL_MAX: Final = 101
"""Maximum sampling interval.

It is prime, so that a caller cycling through keys is not always sampled at the same key.
"""

_FOLDERS: Final = re.compile(rb"(/?[^/]{1,64}/)?(?:[^/]{1,64}/)?")


class UsageCounters:
    """One caller's usage counters, attributed to key prefixes by sampling.

    The owner increments `puts` and `put_bytes` directly, and calls `sample_puts` every `sample_interval` puts.
    """

    __slots__ = (
        "_get_key",
        "_on_use",
        "_prefixes",
        "_put_key",
        "_refusals",
        "_samples",
        "address",
        "gets",
        "name",
        "put_bytes",
        "puts",
        "sample_interval",
        "watches",
    )

    def __init__(self, name: str, address: str, on_use: Callable[[UsageCounters, bool], None]) -> None:
        """Create zeroed usage counters for the user `name`, or for an anonymous client at `address`.

        `on_use(usage, is_urgent)` is called when there is usage to report.
        """
        self.name = name
        self.address = address
        self._on_use = on_use
        self.puts = self.put_bytes = self.gets = self.watches = self._refusals = self._samples = 0
        self.sample_interval = 1
        self._put_key = self._get_key = b""
        self._prefixes: dict[str, list[int]] = {}

    def sample_puts(self, key: bytes) -> None:
        """Attribute the puts since the last sample to the prefix of `key`."""
        self._put_key = key
        self._sample(key, self.puts, self.put_bytes, 0)
        self.puts = self.put_bytes = 0

    def count_gets(self, key: bytes, rows: int) -> None:
        """Count a read of `rows` rows at `key`.

        A read of several rows is always attributed to the key's prefix; single-row reads are attributed by sampling.
        """
        if rows > 1:
            # If a range read were a sample, the preceding gets would be attributed to its prefix too.
            self.add(key, 0, 0, rows)
            return
        self.gets += 1
        if self.gets >= self.sample_interval:
            self._sample_gets(key)

    def _sample_gets(self, key: bytes) -> None:
        self._get_key = key
        self._sample(key, 0, 0, self.gets)
        self.gets = 0

    def _sample(self, key: bytes, *counts: int) -> None:
        self._samples += 1
        self.sample_interval = min(1 + (self._samples // 4) ** 2, SAMPLE_INTERVAL_MAX)
        self.add(key, *counts)

    def add(self, key: bytes, *counts: int) -> None:
        """Add (writes, write bytes, reads) to the counters of the key's prefix."""
        prefixes = self._prefixes
        folders = _FOLDERS.match(key)
        assert folders is not None
        if not prefixes:
            self._on_use(self, False)

        prefix = folders[0].decode(errors="backslashreplace")
        if prefix not in prefixes and len(prefixes) >= PREFIXES_MAX:
            prefix = (folders[1] or b"").decode(errors="backslashreplace")
            if prefix not in prefixes and len(prefixes) >= 2 * PREFIXES_MAX:
                prefix = ""
        add_counts(prefixes, prefix, counts)

    def count_refusal(self) -> None:
        self._refusals += 1
        self._on_use(self, False)

    def count_watches(self, change: int, *, is_urgent: bool = False) -> None:
        self.watches += change
        self._on_use(self, is_urgent)

    def take(self) -> Use:
        """Return the usage since the last call, and reset the counters."""
        if self.puts:
            self.sample_puts(self._put_key)
        if self.gets:
            self._sample_gets(self._get_key)
        use = Use(self.name, self.address, self._prefixes, self._refusals, self.watches)
        self._prefixes = {}
        self._refusals = 0
        self._samples = 0
        self.sample_interval = 1
        return use
