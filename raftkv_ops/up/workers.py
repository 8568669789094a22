"""Gives each transport of a local cluster one worker, because the nodes share the cores of one machine."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from msgspec import structs

from raftkv_core.config import Selected
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_ops.up.layout import Node
from raftkv_server.frontend.listener_settings import ListenerSettings
from raftkv_server.frontend.sockets import OTHER_FILES

__all__ = ["with_one_worker"]

_MEMORY_LIMITS: Final = ("bodies_bytes_max", "answers_bytes_max")


def with_one_worker(node: Node, registry: Registry) -> Node:
    """Return the node with one worker for each transport whose `workers` the user has not set.

    That worker gets the limits of all workers that it replaces; if it cannot, they all stay. The node's file stays as
    it is, for `raftkv serve`.
    """
    transports = [_merge_workers(each, registry) for each in node.config.transports]
    return replace(node, config=structs.replace(node.config, transports=transports))


def _merge_workers(transport: Selected, registry: Registry) -> Selected:
    """Return the transport's settings for one worker instead of several, as the local nodes share this machine.

    That worker gets the sum of the others' limits, so the node serves as many clients. If that is impossible, or the
    user has set `workers`, the settings are returned unchanged.
    """
    plugin = registry.transport(transport.name)
    settings = registry.settings(plugin, transport.settings)
    if not isinstance(settings, ListenerSettings):
        # This transport has no option `workers`.
        return transport
    has_user_chosen_workers = bool(settings.workers)
    if has_user_chosen_workers:
        return transport

    # This replaces the 0 in `settings.workers` by the default, which depends on the number of CPUs.
    settings.fit_to_cpu_limit()
    worker_count = settings.workers
    if not _fits_file_limit(settings.connections_max * worker_count):
        # Each connection takes a file descriptor, and one process may not open that many.
        return transport

    merged = {**transport.settings, "workers": 1}
    for limit_name in (*settings.scaled_limits, *_MEMORY_LIMITS):
        if hasattr(settings, limit_name):
            merged[limit_name] = getattr(settings, limit_name) * worker_count

    try:
        registry.settings(plugin, merged)
    except ConfigError:
        # The user's limits add up to more than one worker may have.
        return transport
    return structs.replace(transport, settings=merged)


def _fits_file_limit(connections: int) -> bool:
    """Return whether one process may open that many connections."""
    import resource  # noqa: PLC0415 - Windows lacks it, and has no workers

    _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return hard == resource.RLIM_INFINITY or connections + OTHER_FILES <= hard
