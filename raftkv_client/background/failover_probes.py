"""Probes that guide failover: whether an earlier URL has recovered, and whether an upload may still be in transit."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from functools import partial
from typing import Final

from raftkv_client.connections.blocking_pool import BlockingPool
from raftkv_client.connections.hedging import Uplink
from raftkv_client.connections.http_codec import Request
from raftkv_client.connections.nodes import Node, Nodes
from raftkv_client.forks import is_uwsgi_master, start_daemon
from raftkv_client.system import clock

__all__ = ["start_checks", "start_uplink_probe"]

CHECK_INTERVAL_S: Final = 5.0
HEALTHY_MIN_S: Final = 20.0
"""How long a member must pass all checks, so that the client does not follow an intermittent fault back and forth."""
PADDING_BYTES: Final = 4_000
"""The size of an uplink probe's padding: half of what proxies usually allow for headers."""
UPLINK_TIMEOUT_S: Final = 2.0


def start_checks(nodes: Nodes) -> None:
    """Check `nodes.avoided` in the background, when due. Calls trigger this, so an idle client sends nothing."""
    if clock() - nodes.checked_at >= CHECK_INTERVAL_S and not is_uwsgi_master():
        nodes.checked_at = clock()
        for node in nodes.avoided.copy():
            # No thread can start while the interpreter exits.
            with suppress(RuntimeError):
                start_daemon(partial(_check, nodes, node))


def _check(nodes: Nodes, node: Node) -> None:
    """Probe an avoided node, and switch back to it once it has been healthy for `HEALTHY_MIN_S`.

    `nodes.avoided` maps each such node to the time when it last failed.
    """
    is_healthy = False
    with suppress(OSError), closing(BlockingPool()) as pool:
        request = Request("GET", "/readyz").encode(node.head + nodes.credential.head)
        response = pool.exchange(node, request, CHECK_INTERVAL_S)
        is_healthy = response.status == 200 and "raftkv-impaired" not in response.headers

    is_earlier_url = nodes.all.index(node) < nodes.all.index(nodes.current)
    if not is_earlier_url:
        nodes.avoided.pop(node, None)
    elif not is_healthy:
        nodes.avoided[node] = clock()
    elif clock() - nodes.avoided.get(node, clock()) >= HEALTHY_MIN_S:
        # Stop probing the node, or one that is ready but fails requests would be tried again after every probe.
        nodes.avoided.pop(node, None)
        nodes.leave(nodes.current, node, "the earlier URL has recovered")


def start_uplink_probe(node: Node, uplink: Uplink) -> None:
    """Time a padded request on a thread. An upload's own socket shows no progress, as a proxy accepts it at once."""
    if not is_uwsgi_master():
        # No thread can start while the interpreter exits.
        with suppress(RuntimeError):
            start_daemon(partial(_measure_uplink, node, uplink))


def _measure_uplink(node: Node, uplink: Uplink) -> None:
    """Estimate the upload time per byte, from how much longer than a round trip a padded request takes."""
    padded = Request("GET", "/livez", {"raftkv-padding": os.urandom(PADDING_BYTES // 2).hex()})
    # A failure is ignored, since the next probe may reach a healthy member.
    with suppress(OSError), closing(BlockingPool()) as pool:
        # The first request only opens the connection, so that the handshakes are not timed.
        pool.exchange(node, Request("GET", "/livez").encode(node.head), UPLINK_TIMEOUT_S)
        began = clock()
        # A client error is a valid measurement too, since a proxy may hide this path.
        if pool.exchange(node, padded.encode(node.head), UPLINK_TIMEOUT_S).status < 500:
            uplink.byte_s = max(0.0, clock() - began - node.round_trip_s) / PADDING_BYTES
