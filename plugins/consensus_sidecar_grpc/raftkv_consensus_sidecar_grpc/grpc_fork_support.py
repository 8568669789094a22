"""Switch off gRPC's fork support before anything imports gRPC.

The node never forks without exec. With the support on, gRPC would try to pause its threads for every child process,
and complain on standard error whenever a call is running.
"""

from __future__ import annotations

import os

__all__: list[str] = []

os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
