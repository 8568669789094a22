"""The data directories of a cluster of three, as release 0.1.5 left them. It has one key: `key` is `real`.

`node2-refused` and `node3-refused` are those members after a copy of the cluster has made them refuse to start.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from tests.released.archives import unpack
from tests.support.cluster import ClusterNode, Nodes

__all__ = ["make_old_cluster"]


def make_old_cluster(nodes: Nodes, *, refused: Collection[str] = ()) -> list[ClusterNode]:
    """Return the stopped members, configured with new addresses. Those in `refused` have stored a refusal."""
    members = nodes.make("node1", "node2", "node3")
    unpacked = members[0].folder / "unpacked"
    unpack(Path(__file__).with_name("format-7") / f"cluster-{members[0].engine}.tar.xz", unpacked)
    for node in members:
        name = f"{node.node_id}-refused" if node.node_id in refused else node.node_id
        (unpacked / name).rename(node.data)
        node.configure(nodes.addresses(), options={"security.audit_file": node.folder / "audit"})
    return members
