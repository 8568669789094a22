"""The name under which release 0.1.1 had `async_pool.AsyncPool`."""

from raftkv_client.async_pool import AsyncPool as Streams

__all__ = ["Streams"]
