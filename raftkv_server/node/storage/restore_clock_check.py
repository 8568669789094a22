"""Checks that a restored or recovered store can derive its first new revision from this machine's clock.

See `fsm.snapshots.new_epoch`.
"""

from __future__ import annotations

import time
from datetime import datetime, timezone
from typing import Final

from raftkv_core.errors import ConfigError
from raftkv_server.fsm.snapshots.new_epoch import (
    REVISIONS_PER_S,
    REVISIONS_SKIPPED,
    SHORT_BASE_MAX,
    SHORT_REVISIONS_PER_S,
)

__all__ = ["check_revisions", "moment"]

CLOCK_SKEW_MAX_S: Final = 10
"""Tolerated difference between clocks. Healthy ones differ by less, and a backup may be restored elsewhere right
away."""

DATE_MAX_S: Final = 1 << 37
"""Later dates come only from damaged files, and reading the file reports the damage."""


def check_revisions(revision: int, made_s: int = 0, *, min_revision: int | None, short: bool) -> None:
    """Raise ConfigError if a restore or recovery could reuse revisions of another cluster that had this data.

    The data is at `revision`, and was copied at the time `made_s`. New revisions begin above `min_revision`, or are
    derived from the clock if that is None. With `short`, they must also stay below 10^14.
    """
    reached = max(revision, min_revision or 0)
    if short and reached + REVISIONS_SKIPPED > SHORT_BASE_MAX:
        raise ConfigError(
            f"revisions must continue above {reached}, so they cannot stay below 10^14. Leave out --short-revisions; "
            "to get short revisions, then copy the keys into a new cluster with `raftkv export` and `raftkv import`"
        )
    if min_revision is None:
        revisions_per_s = SHORT_REVISIONS_PER_S if short else REVISIONS_PER_S
        _check_clock_is_after(max(made_s, revision // revisions_per_s))


def _check_clock_is_after(earliest_s: int) -> None:
    """Raise ConfigError if this machine's clock is behind the time that the data is known to have reached."""
    now_s = time.time()
    required_s = earliest_s - CLOCK_SKEW_MAX_S
    is_date_plausible = required_s < DATE_MAX_S
    if now_s < required_s and is_date_plausible:
        raise ConfigError(
            f"this machine's clock says {moment(now_s)}, but the data is from {moment(earliest_s)}: revisions, and "
            "thus fencing tokens, could be used twice. Correct the clock, or pass `raftkv restore` or `raftkv "
            "recover` the highest revision that any cluster with this data has reached, as --min-revision"
        )


def moment(seconds: float) -> str:
    """Format seconds since 1970 as a UTC date and time."""
    return datetime.fromtimestamp(seconds, timezone.utc).strftime("%Y-%m-%d %H:%M:%S UTC")
