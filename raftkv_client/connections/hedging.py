"""Request hedging for a client with one URL: a slow attempt stays open while a retry uses a new connection.

Silence may mean a hung member behind a load balancer, or a single node that is slow. A retry helps in the first case,
and only waiting helps in the second. The client cannot tell them apart, so it does both and takes the first result.
On an overloaded link or server a repeat only adds load, so repeats have a budget, as in gRPC's retry throttling.

An outage spends that budget on repeats that cannot succeed. It differs from overload in that no request at all gets a
response. So such a silence allows one trial repeat per timeout, and earns tokens if a quick response ends it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Final, Literal, Protocol

from raftkv_client.connections.address_failover import Route
from raftkv_client.connections.http_codec import Request, Response
from raftkv_client.errors import error_of
from raftkv_client.forks import process_mutex
from raftkv_client.system import clock

__all__ = ["POLL_INTERVAL_S", "OpenConnection", "Overdue", "Repeat", "RepeatBudget", "Silent", "choose_repeat"]

POLL_INTERVAL_S: Final = 0.05
_CONCLUSIVE: Final = (404, 412)
"""The error statuses that complete the whole call. After any other error, the retry in flight may still succeed."""
TOKENS_MAX: Final = 8
REFILL_INTERVAL_S: Final = 10.0
QUICK_WIN_S: Final = 1.0
TRIAL_INTERVAL_SHARE: Final = 0.9
"""The time between trial repeats, as a part of the timeout. Below 1, so that a caller's next request gets one."""
SLOW_LINK_BYTES_PER_S: Final = 10_000
UPLOAD_SHARE_MAX: Final = 0.8
UPLINK_PROBE_INTERVAL_S: Final = 3.0

Repeat = Literal["always", "overlap", "replace", "never"]
"""How a silent request is repeated. `overlap` and `replace` need a token; `replace` closes the first connection."""
_UNSEQUENCED_WRITES: Final[dict[str, Repeat]] = {
    "POST /v1/leases/": "always",  # a renewal must arrive before its lease expires
    "POST /v1/(locks|elections|semaphores)/": "replace",  # closing the slower copy would withdraw the granted claim
    "DELETE /v1/(leases|locks|elections|semaphores)/": "overlap",  # it names one lease
    "POST /v1/(leases|exchange)": "overlap",  # a surplus lease or token expires unused
    "POST /v1/(compact|revision|scrub|upgrade)": "overlap",  # no later request reverses these
}


def choose_repeat(request: Request) -> Repeat:
    """Return the rule for a write without a sequence number. In general, its late copy could undo a newer write."""
    for pattern, repeat in _UNSEQUENCED_WRITES.items():
        if re.match(pattern, f"{request.method} {request.target}"):
            return repeat
    return "overlap" if "idempotency-key" in request.headers else "never"


class RepeatBudget:
    """A token bucket for the repeats of one client. Thread-safe."""

    def __init__(self) -> None:
        self._full_at = 0.0
        self.last_served = -math.inf
        """When the newest request was sent that the address has served."""
        self._repeat_needs_s = 0.0
        self.trial_at = 0.0
        """While the address responds to nothing, when a repeat without a token is next allowed; otherwise 0."""
        self.probe_uplink: Callable[[RepeatBudget], None] = lambda _budget: None
        self.byte_s = math.inf
        """The time to send one byte, once the latest probe of the uplink has measured it."""
        self._probed_at = -math.inf

    def take(self, repeat: Repeat, request_bytes: int, timeout_s: float, left_s: float) -> bool:
        """Return whether a silent request with `left_s` of its `timeout_s` may be repeated now, and count that."""
        if repeat in ("always", "never") or left_s < min(self._repeat_needs_s, timeout_s / 4):
            return repeat == "always"
        waited_s = timeout_s - left_s
        if waited_s < min(request_bytes / SLOW_LINK_BYTES_PER_S, timeout_s * UPLOAD_SHARE_MAX):
            if clock() - self._probed_at >= max(UPLINK_PROBE_INTERVAL_S, waited_s / 3):  # probes use the link too
                self._probed_at, self.byte_s = clock(), math.inf
                self.probe_uplink(self)
            if waited_s < request_bytes * self.byte_s:  # the request may still be in transit
                return False
        with process_mutex():
            now = clock()
            is_trial = 0 < self.trial_at <= now
            if is_trial or (not self.trial_at and self.last_served < now - waited_s):
                self.trial_at = now + timeout_s * TRIAL_INTERVAL_SHARE
            if self._full_at - now > (TOKENS_MAX - 1) * REFILL_INTERVAL_S:
                return is_trial
            self._full_at = max(self._full_at, now) + REFILL_INTERVAL_S
            return True

    def end_silence(self, latency_s: float, *, is_write: bool) -> None:
        """Record the first response after a silence. A quick read earns one token only, as writes may be slow."""
        with process_mutex():
            self.trial_at = 0.0
            if latency_s < QUICK_WIN_S:
                self._repeat_needs_s = latency_s + 3 * POLL_INTERVAL_S  # with backoff; a late repeat wastes its token
                self._full_at -= (TOKENS_MAX / 2 if is_write else 1) * REFILL_INTERVAL_S

    def note_win(self, latency_s: float, *, has_overtaken: bool) -> None:
        """Refund a repeat that overtook its first attempt. A quick response shows spare capacity, and earns more."""
        tokens = TOKENS_MAX / 2 if latency_s < QUICK_WIN_S else int(has_overtaken)
        with process_mutex():
            self._full_at -= tokens * REFILL_INTERVAL_S


class OpenConnection(Protocol):
    """A blocking or asyncio connection whose request has no response yet."""

    route: Route

    def poll(self) -> Response | None: ...

    def close(self) -> None: ...


class Silent(TimeoutError):
    """Raised if no response has started in time.

    It carries the still open connection, which the catcher must close.
    """

    def __init__(self, connection: OpenConnection) -> None:
        super().__init__("timed out")
        self.connection = connection


class Overdue:
    """A slow request attempt whose connection stays open during the retry, as its response may still arrive."""

    def __init__(self, connection: OpenConnection, number: int, sent: float, refused_epochs: tuple[str, ...]) -> None:
        self._connection = connection
        self.number = number
        self.sent = sent
        self.refused_epochs = refused_epochs
        self.is_open = True
        self.is_refused = False
        """Whether the node has reported that it did not apply this attempt."""
        self.result: Response | None = None

    def poll(self) -> Response | None:
        """Return the response if it has arrived and is final, such as a success or a 404. Does not block."""
        if not self.is_open:
            return self.result
        try:
            response = self._connection.poll()
        except OSError:  # its outcome stays unknown, and the retry decides the call
            self.close()
            return None
        if response is not None:
            self.close()
            if response.status < 300 or response.status in _CONCLUSIVE:
                self.result = response
            else:
                self.is_refused = error_of(response.status, bytes(response.body)).outcome == "not_applied"
        return self.result

    def close(self) -> None:
        self.is_open = False
        self._connection.close()
