"""Limits the memory for responses that the clients of one worker have not read yet.

A slow client gets time to read (`write_timeout_s`), but all clients together may leave only `answers_bytes_max`
unread. One large event goes to all its watchers before any of them can read. To keep such an event from exceeding the
limit and closing connections, identical chunks of different responses are stored only once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Final

__all__ = ["Account", "Backlog", "UnreadBudget"]

PIECE_BYTES: Final = 16 << 10
SHARED_ABOVE: Final = 1 / 8
"""Fraction of the limit below which buffers are not shared: finding equal chunks costs more than copying them."""
STALLED_S: Final = 1.0
"""Clients that have read nothing for this long are disconnected before any other."""


class UnreadBudget:
    """A worker's memory budget for response data that clients have not read yet."""

    def __init__(self, bytes_max: int, *, spares_last: bool = False) -> None:
        """Create a budget of `bytes_max` bytes for unread responses.

        With `spares_last`, a single connection may exceed the limit. Set `spares_last` if no connection ever holds
        more than one response.
        """
        self.bytes_max = bytes_max
        self.held_bytes = 0
        """The memory in use. A shared chunk counts once."""
        self.large_buffers: set[Account] = set()
        """The connections that have a large write buffer, whose bytes count only once it is full."""
        self.behind: set[Account] = set()
        self._spared = int(spares_last)
        self._pieces: dict[bytes, tuple[bytes, int]] = {}
        """Each shared chunk, with its reference count."""

    def share(self, piece: bytes) -> bytes:
        piece, uses = self._pieces.get(piece, (piece, 0))
        self._pieces[piece] = piece, uses + 1
        self.held_bytes += 0 if uses else len(piece)
        return piece

    def release(self, piece: bytes) -> None:
        uses = self._pieces.pop(piece)[1] - 1
        if uses:
            self._pieces[piece] = piece, uses
        else:
            self.held_bytes -= len(piece)

    def enforce(self) -> None:
        """Close slow clients' connections until the unread responses fit the memory budget.

        Clients that have stopped reading go first, and among them the client with the most unread bytes.
        """
        while self.held_bytes > self.bytes_max and len(self.behind) > self._spared:
            stalled_at = monotonic() - STALLED_S
            slowest = max(self.behind, key=lambda each: (each.read_at < stalled_at, each.unread_bytes))
            self.behind.remove(slowest)
            slowest.drop(f"slowest client: unread responses exceed answers_bytes_max ({self.bytes_max} bytes)")


class Account:
    """Tracks one connection's unread response bytes against the worker's `UnreadBudget`."""

    def __init__(self, unread: UnreadBudget, drop: Callable[[str], None]) -> None:
        """Start counting a connection's unread response bytes against the budget `unread`.

        The budget calls `drop(reason)` to evict the connection. That function must close the connection and release
        all of its bytes before it returns.
        """
        self.unread = unread
        self.drop = drop
        self.unread_bytes = 0
        self.read_at = 0.0
        """When the client last read something, or fell behind."""

    def count(self, more_bytes: int, more_held_bytes: int) -> None:
        """Record that response bytes were queued (positive) or read by the client (negative), and enforce the budget.

        `more_held_bytes` is the change in memory use, which leaves out chunks that are shared with other connections.
        """
        has_read = more_bytes < 0
        was_caught_up = not self.unread_bytes
        if has_read or was_caught_up:
            # The time for which the client counts as stalled starts anew.
            self.read_at = monotonic()

        budget = self.unread
        self.unread_bytes += more_bytes
        budget.held_bytes += more_held_bytes
        if not self.unread_bytes:
            budget.behind.discard(self)
        elif more_bytes > 0:
            budget.behind.add(self)
            if budget.held_bytes > budget.bytes_max:
                budget.enforce()


class Backlog:
    """A queue of response bytes waiting to be sent to a slow client."""

    __slots__ = ("_account", "_pieces", "size")

    def __init__(self, account: Account) -> None:
        self.size = 0
        self._account = account
        self._pieces: deque[bytes | bytearray] = deque()
        """The queued chunks: `bytes` if shared with other connections, otherwise `bytearray`."""

    def add(self, data: bytes) -> None:
        """Queue `data`. If that exceeds the worker's budget, any connection may be closed, including this one.

        When memory gets scarce, large data is cut into chunks, and equal chunks are shared between connections.
        """
        pieces = self._pieces
        budget = self._account.unread
        length = len(data)
        should_share = length >= PIECE_BYTES and budget.held_bytes + length > budget.bytes_max * SHARED_ABOVE
        # Chunks are counted from the end, because responses to different clients begin differently.
        private_bytes = length % PIECE_BYTES if should_share else length

        # A private chunk is a bytearray, and can be extended. A shared one is immutable bytes.
        if pieces and isinstance(pieces[-1], bytearray):
            pieces[-1] += data[:private_bytes]
        elif private_bytes:
            pieces.append(bytearray(data[:private_bytes]))

        if should_share:
            chunk_starts = range(private_bytes, length, PIECE_BYTES)
            pieces += [budget.share(data[start : start + PIECE_BYTES]) for start in chunk_starts]
        self.size += length
        self._account.count(length, private_bytes)

    def take(self, bytes_max: int) -> bytearray:
        """Dequeue and return between 1 and `bytes_max` bytes of response data. The queue must not be empty."""
        first = self._pieces.popleft()
        unshared = 0
        # This chunk is shared, so continue with a private copy, which counts for this account.
        if isinstance(first, bytes):
            self._account.unread.release(first)
            unshared = len(first)
            first = bytearray(first)

        taken = first
        if len(first) > bytes_max:
            taken = first[:bytes_max]
            del first[:bytes_max]
            self._pieces.appendleft(first)

        self.size -= len(taken)
        self._account.count(-len(taken), unshared - len(taken))
        return taken

    def clear(self) -> None:
        while self._pieces:
            self.take(self.size)
