"""Detects clients still connected to etcd, from the open-stream counts in each member's metrics."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from urllib.parse import SplitResult, urlsplit

from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.http_tls_probes import read_page

__all__ = ["Streams"]

TIMEOUT_S: Final = 2.0
"""The timeout for reading a member's metrics. It is short because it adds to the cutover downtime."""
_MEMBER: Final = re.compile(r'(?m)^etcd_server_id\{server_id="([0-9a-f]+)"\}')
_WATCHES: Final = re.compile(r"(?m)^etcd_debugging_mvcc_watch_stream_total (\S+)")
"""Matches the number of watch streams, which includes waiters of etcd's lock and election services."""
_RENEWALS: Final = re.compile(r'(?m)^grpc_server_(started|handled)_total\{.*grpc_method="LeaseKeepAlive".*\} (\S+)')


class Streams:
    """Counts the open watch and keep-alive streams per etcd member. An unreachable one keeps its last count."""

    def __init__(self, members: Sequence[pb.Member], given: Sequence[SplitResult], credentials: Credentials) -> None:
        """Prepare to read the metrics of etcd's voting members.

        A member is queried at the `given` URLs, and at its advertised URLs if none of those reaches it.
        """
        self._members = [each for each in members if not each.isLearner]  # a learner serves neither kind
        self._given = set(given)
        self._credentials = credentials
        self._counts: dict[int, int] = {}

    def find_open(self) -> str:
        """Describe the open streams of each etcd member, according to its metrics; "" if there are none."""
        counts = self._read(self._given)
        others = {urlsplit(url) for each in self._members if each.ID not in counts for url in each.clientURLs}
        counts |= self._read({url for url in others - self._given if url.scheme in ("http", "https")})
        self._counts |= counts
        busy = [each for each in self._members if self._counts.get(each.ID)]
        return ", ".join(f"{self._counts[each.ID]:,} at {each.name}" for each in busy)

    def warnings(self) -> list[str]:
        """Return a warning for each member whose metrics `find_open` could never read."""
        return [
            f"warning: cannot read /metrics of etcd's member {each.name or format(each.ID, 'x')}, so its clients "
            "are not detected. Add its address to --from, or make sure yourself that it has no clients after the cut"
            for each in self._members
            if each.ID not in self._counts
        ]

    def _read(self, urls: Collection[SplitResult]) -> dict[int, int]:
        """Return the number of open watch and keep-alive streams of each etcd member that responds at `urls`.

        The result is keyed by member id, because a URL may reach any member.
        """
        with ThreadPoolExecutor() as threads:
            pages = threads.map(lambda url: read_page(url, "/metrics", self._credentials, TIMEOUT_S).text, urls)
        counts = {}
        for page in pages:
            member = _MEMBER.search(page)
            watches = _WATCHES.search(page)
            if member and watches:
                counts[int(member[1], 16)] = int(float(watches[1])) + _count_renewals(page)
        return counts


def _count_renewals(page: str) -> int:
    totals = {"started": 0, "handled": 0}
    for kind, count in _RENEWALS.findall(page):
        totals[kind] += int(float(count))
    return max(0, totals["started"] - totals["handled"])  # etcd does not read both at the same moment
