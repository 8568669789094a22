"""Runs the transport under real gunicorn, configured by RAFTKV_RESOLVED. Each worker has its own store."""

from __future__ import annotations

import sys

from raftkv_transport_http_falcon.__main__ import main

from raftkv_testing.in_memory_store import MachineStore


async def connect() -> MachineStore:
    return MachineStore()


if __name__ == "__main__":
    sys.exit(main(connect))
