"""Tracks a snapshot that this member receives: its progress, and whether it fits on the disk.

The old store is kept until the snapshot is complete. A member that filled its disk with a snapshot would report low
space, and then every member would reject writes. So it rejects a snapshot that does not fit, based on the header if
possible.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final, TypedDict

from raftkv_core.errors import StorageFull
from raftkv_core.values import Finding
from raftkv_server.fsm.snapshots.snapshot import BATCH_BYTES, HEAD, read_header

__all__ = ["CopyStatus", "IncomingSnapshotMonitor"]

STORED_FACTOR: Final = 1.125
"""Typical ratio of store size to snapshot size. A higher ratio is detected during the transfer."""
RATE_SAMPLES: Final = 10
"""The transfer rate is averaged over about this many seconds."""
ARRIVING_S: Final = 3.0
"""A snapshot counts as arriving for about this long after its latest chunk."""
REFUSAL_S: Final = 60.0
"""How long a refusal or a failure is shown. Leaders try again sooner, as long as the member needs a snapshot."""
FAILURES_MIN: Final = 2
"""Consecutive failures before a warning. A single failure is normal when the leader changes."""
_MIB: Final = 1 << 20


class CopyStatus(TypedDict):
    """The progress of one snapshot transfer, as listed under `copies` in a node's status."""

    node_id: str
    done_bytes: int
    total_bytes: int
    rate_bytes: int
    left_s: int | None
    """Estimated seconds remaining; None while no data arrives."""
    lacking_bytes: int
    """If not 0, the member rejected the snapshot because it needs this much more disk space."""


class IncomingSnapshotMonitor:
    """Tracks the progress and disk space of incoming snapshots, one at a time. Use it on the event loop."""

    def __init__(
        self,
        node_id: str,
        *,
        low_bytes: int,
        free: Callable[[], int],
        used: Callable[[], int],
        now: Callable[[], float],
        logger: Any,
    ) -> None:
        """Create the tracker, with no snapshot transfer in progress.

        `free` returns the free bytes on the target disk. `used` returns the store's bytes there, including a partial
        snapshot.
        """
        self._node_id = node_id
        self._low_bytes = low_bytes
        self._free = free
        self._used = used
        self._now = now
        self._logger = logger
        self._done_bytes = self._total_bytes = 0
        self._samples: deque[tuple[float, int]] = deque(maxlen=RATE_SAMPLES)
        """Times and `_done_bytes`; empty unless a snapshot is arriving or being installed."""
        self._extra_bytes = 0
        """How far a rejected snapshot exceeded its estimated size. The next snapshot will too."""
        self._lacking_bytes = 0
        self._refused_at = 0.0
        self._failures = 0
        """Consecutive failed snapshots, not counting those rejected for lack of space."""
        self._failure = ""
        self._failed_at = 0.0

    async def follow(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Pass a snapshot's chunks through, and record their progress. Call `end` afterwards.

        Raises StorageFull as soon as the rest of the snapshot would not fit on the disk.
        """
        if not self._is_failing:
            # Old failures do not count as consecutive with a new one.
            self._failures = 0

        # The header gives the snapshot's length, so one that cannot fit is refused before anything is stored.
        head = await _read_head(chunks)
        self._total_bytes = read_header(head).length_bytes
        self._done_bytes = 0
        keep_free_bytes = self._floor_bytes()
        used_before_bytes = self._used()
        lacking = self.lacking_bytes(self._total_bytes)
        if lacking > 0:
            raise self._refuse(lacking)

        self._lacking_bytes = 0
        self._samples.append((self._now(), 0))
        self._done_bytes = len(head)
        yield head

        async for chunk in chunks:
            self._check_rest_fits(keep_free_bytes, used_before_bytes)
            self._record_progress(len(chunk))
            yield chunk
        self._extra_bytes = 0

    def _check_rest_fits(self, keep_free_bytes: int, used_before_bytes: int) -> None:
        """Raise StorageFull if the snapshot no longer fits: the estimate was too low, or free space has shrunk."""
        estimated_stored_bytes = int(STORED_FACTOR * self._done_bytes)
        still_needed_bytes = _needed_bytes(self._total_bytes) - estimated_stored_bytes
        lacking = keep_free_bytes + still_needed_bytes - self._free()
        if lacking > 0:
            self._extra_bytes = max(0, self._used() - used_before_bytes - estimated_stored_bytes)
            raise self._refuse(lacking)

    def _record_progress(self, chunk_bytes: int) -> None:
        """Count a chunk, and sample the progress once a second."""
        self._done_bytes += chunk_bytes
        now = self._now()
        last_sampled_at, _done_bytes = self._samples[-1]
        if now >= last_sampled_at + 1:
            self._samples.append((now, self._done_bytes))

    def end(self, error: BaseException | None = None) -> None:
        """Record that the snapshot was installed, or the error with which it failed."""
        self._samples.clear()
        if error is None or self._is_refusing:
            self._failures = 0
        else:
            self._failures += 1
            reason = "" if isinstance(error, (EOFError, ConnectionError)) else str(error)
            self._failure = reason or "the snapshot transfer was interrupted"
            self._failed_at = self._now()

    @property
    def is_arriving(self) -> bool:
        """Whether a part of a snapshot has just arrived, which shows that its sender is alive."""
        if not self._samples:
            return False
        sampled_at, _done_bytes = self._samples[-1]
        return self._now() < sampled_at + ARRIVING_S

    @property
    def _is_failing(self) -> bool:
        """Whether to still report the last failed snapshot transfer: it is recent, or another is running."""
        return bool(self._samples) or self._now() < self._failed_at + REFUSAL_S

    def lacking_bytes(self, length_bytes: int) -> int:
        """Return how much more disk space a snapshot of this length needs; 0 or less if it fits."""
        return self._floor_bytes() + _needed_bytes(length_bytes) + self._extra_bytes - self._free()

    def _floor_bytes(self) -> int:
        """Return the free space that must remain after a snapshot.

        A member already low on space may accept a snapshot that fits easily, since the cluster may have deleted much
        data.
        """
        free = self._free()
        return self._low_bytes if free >= self._low_bytes else free // 2

    def _refuse(self, lacking_bytes: int) -> StorageFull:
        """Record that a snapshot does not fit, log that unless it is a repeat, and return the error to raise."""
        is_news = not self._is_refusing
        self._lacking_bytes = lacking_bytes
        self._refused_at = self._now()
        if is_news:
            self._logger.warning(
                "no disk space to receive a snapshot", copy_bytes=self._total_bytes, lacking_bytes=lacking_bytes
            )
        return StorageFull(f"{self._refusal()}; give it more space")

    @property
    def _is_refusing(self) -> bool:
        return self._lacking_bytes > 0 and self._now() < self._refused_at + REFUSAL_S

    def _refusal(self) -> str:
        return (
            f"the node cannot catch up: its disk lacks {self._lacking_bytes:,} bytes for a snapshot "
            f"({self._total_bytes:,} bytes)"
        )

    def status(self) -> CopyStatus | None:
        """Describe the snapshot that is arriving, or was refused for lack of space; None if there is none."""
        is_receiving = bool(self._samples)
        if not is_receiving and not self._is_refusing:
            return None
        rate_bytes = self._rate_bytes() if is_receiving else 0
        remaining_bytes = max(0, self._total_bytes - self._done_bytes)
        return CopyStatus(
            node_id=self._node_id,
            done_bytes=self._done_bytes if is_receiving else 0,
            total_bytes=self._total_bytes,
            rate_bytes=rate_bytes,
            left_s=remaining_bytes // rate_bytes if rate_bytes else None,
            lacking_bytes=self._lacking_bytes,
        )

    def _rate_bytes(self) -> int:
        """Return the bytes per second of the running transfer, since its oldest sample."""
        sampled_at, sampled_bytes = self._samples[0]
        seconds = self._now() - sampled_at
        return int((self._done_bytes - sampled_bytes) / seconds) if seconds > 0 else 0

    def reason(self) -> str:
        """Describe the running or rejected snapshot transfer that keeps the node unready, or return ""."""
        copy = self.status()
        if copy is None:
            return ""
        if copy["lacking_bytes"]:
            return f"{self._refusal()}; give it more space"
        text = f"receiving a snapshot: {copy['done_bytes'] / _MIB:,.0f} of {self._total_bytes / _MIB:,.0f} MiB"
        if copy["left_s"] is None:
            return text
        return f"{text}, {copy['rate_bytes'] / _MIB:,.1f} MiB/s, {copy['left_s']:,} s left"

    def findings(self, store_bytes: int) -> Iterator[Finding]:
        """Report failed or rejected snapshots, or too little disk space for a future snapshot.

        `store_bytes` is the expected size of such a snapshot, or 0 if there is no other member to send one.
        """
        if self._failures >= FAILURES_MIN and self._is_failing:
            yield Finding(
                "copy_failed",
                "warning",
                f"{self._failures} snapshot transfers to the node have failed in a row; the last: {self._failure}",
                "Each starts over. If they are interrupted, check the leader's log, its free space, and the link",
            )

        remedy = "A member keeps its old store until a snapshot is complete. Give it more space; no restart is needed"
        is_receiving = bool(self._samples)
        if self._is_refusing:
            yield Finding("copy_room", "critical", self._refusal(), remedy)
        elif store_bytes and not is_receiving:
            spare_bytes = self._free() - self._low_bytes
            has_low_space_alarm = spare_bytes < 0
            if spare_bytes < store_bytes and not has_low_space_alarm:
                summary = (
                    f"its disk lacks about {(store_bytes - spare_bytes) / _MIB:,.0f} MiB to receive a snapshot, "
                    "so it could not catch up after a long outage"
                )
                yield Finding("copy_room", "warning", summary, remedy)


async def _read_head(chunks: AsyncIterator[bytes]) -> bytes:
    """Read and join a snapshot's first chunks, until they hold its header."""
    head = b""
    async for chunk in chunks:
        head += chunk
        if len(head) >= HEAD.size:
            break
    return head


def _needed_bytes(length_bytes: int) -> int:
    """Return the disk space for a whole snapshot. One batch counts twice, as it arrives before it is stored."""
    return int(STORED_FACTOR * (length_bytes + min(length_bytes, BATCH_BYTES)))
