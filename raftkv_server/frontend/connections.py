"""Building blocks for a transport that speaks its protocol on the event loop itself, as HTTP and etcd's gRPC do here.

`listen` binds the sockets and an `Acceptor` admits clients. Each connection has an `Input` and an `Output` for flow
control; one `UnreadBudget` limits the memory of them all. `state_of` and a `PauseDetector` find requests whose client
may have given up. The first process calls `hold_files` before it forks workers. `Shares` gives each user a fair
share. A `SafeLogger` never raises, and `slow_requests` is the slow-request log. `failures_of` reports requests that
fail before they reach the store, and watches. `is_server_error` tells a failure from a caller's mistake.

`StreamTransport` is easier if the protocol handles one request after the other.
"""

from raftkv_core.errors import node_stopping
from raftkv_server._util.failure_streaks import PATIENT_TIMEOUT_S, failures_of, is_server_error
from raftkv_server._util.pause_detector import DISTRUST_S, PAUSE_MIN_S, PauseDetector
from raftkv_server._util.safe_logger import SafeLogger
from raftkv_server._util.slow_log import slow_requests
from raftkv_server.frontend.accepting import DISCONNECT_DELAY_S, Acceptor
from raftkv_server.frontend.connection_fairness import CROWDED, Activity, Shares
from raftkv_server.frontend.credential_file_cache import hold_files
from raftkv_server.frontend.flow_control import STEP_BYTES, TIME_SLICE_S, Input, Output
from raftkv_server.frontend.http_upgrade import head_without_upgrade
from raftkv_server.frontend.send_buffer_limit import Backlog, UnreadBudget
from raftkv_server.frontend.sockets import allow_files, listen, listen_again
from raftkv_server.frontend.tcp_state import ESTABLISHED, RESET, STATE_CACHE_S, state_of

__all__ = [
    "CROWDED",
    "DISCONNECT_DELAY_S",
    "DISTRUST_S",
    "ESTABLISHED",
    "PATIENT_TIMEOUT_S",
    "PAUSE_MIN_S",
    "RESET",
    "STATE_CACHE_S",
    "STEP_BYTES",
    "TIME_SLICE_S",
    "Acceptor",
    "Activity",
    "Backlog",
    "Input",
    "Output",
    "PauseDetector",
    "SafeLogger",
    "Shares",
    "UnreadBudget",
    "allow_files",
    "failures_of",
    "head_without_upgrade",
    "hold_files",
    "is_server_error",
    "listen",
    "listen_again",
    "node_stopping",
    "slow_requests",
    "state_of",
]
