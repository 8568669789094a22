"""Keeps the import path that `async_pool.AsyncPool` had in release 0.1.1."""

from raftkv_client.connections.async_pool import AsyncPool as Streams

__all__ = ["Streams"]
