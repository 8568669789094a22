"""Transports serve clients. (In Raft, "transport" often means traffic between peers; here it never does.)

A transport receives a `Store` and offers it over a protocol. It never opens a storage engine, sees no tables, and
does not talk to consensus. It runs either in the node's process (`InProcessTransport`) or in its own processes. The
plugin's descriptor provides their command line; they call `raftkv_server.frontend.worker.connect()`, and must exit
with status 0 after SIGTERM. `raftkv_server.frontend` has helpers for both kinds.

Every transport must guarantee the following to its clients (`raftkv_testing.transport` tests it):

- Keys and values are bytes and pass through unchanged; sizes beyond the limits in `raftkv_core.limits` are refused.
- The level and revisions of a read are passed on, and the response reports those that the store used.
- One request is one command: nothing is proposed twice, especially not after OutcomeUnknown. An incomplete
  request is not proposed.
- Errors keep their meaning: not applied, unknown, and the kinds of each. After any other exception, the outcome of a
  write is unknown. A refusal, or a compare that does not match, is not reported as success.
- A watch delivers every change once and in order, or reports that it cannot.
- One connection's requests, or invalid data on it, do not affect other connections.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, ClassVar, Protocol

from raftkv_core.interfaces.low_level_store import LeaderMonitor, PlumbingStore
from raftkv_core.interfaces.store import ClusterStore, DataStore, Range, ReadInfo, Usage
from raftkv_core.values import (
    Change,
    ChangesPage,
    Finding,
    History,
    LeaderState,
    Lease,
    NamesNews,
    Record,
    Standing,
)

__all__ = [
    "Change",
    "ChangesPage",
    "ClusterStore",
    "DataStore",
    "Finding",
    "History",
    "InProcessTransport",
    "LeaderMonitor",
    "LeaderState",
    "Lease",
    "NamesNews",
    "PlumbingStore",
    "Range",
    "ReadInfo",
    "Record",
    "Standing",
    "Store",
    "Usage",
]


class Store(DataStore, ClusterStore, PlumbingStore, Protocol):
    """The complete store API that plugins receive, in any process. See `raftkv_core.interfaces.store`."""


class InProcessTransport(ABC):
    """Base class of client-facing servers that run in the node's process, on its event loop."""

    enforces_security: ClassVar[bool] = False
    """Declares that the transport enforces `access`, `token_file` and the TLS settings, or refuses to start."""

    @abstractmethod
    def __init__(self, store: Store, settings: Any) -> None:
        """Create a transport that serves `store`. Do not bind any address before `start`.

        `settings` is an instance of the settings class with which the plugin was registered.
        """

    @abstractmethod
    async def start(self) -> None:
        """Listen on the addresses of the descriptor's `listeners`; return when clients can connect.

        Raises ConfigError, with nothing left bound, if an address is in use or unavailable.
        """

    @abstractmethod
    async def stop(self, deadline_s: float) -> None:
        """Stop accepting connections, finish running requests, and return.

        Do not wait for idle clients or watches. At the deadline, abandon the remaining requests without reporting
        success to their clients. Afterwards no listener and no task may remain.
        """
